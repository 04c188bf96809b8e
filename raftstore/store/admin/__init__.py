"""The HTTP API of a node, with its health checks, its metrics and its OpenAPI document.

    server.py         opens the endpoint, and lists the classes that answer
    callers.py        which connections are served at all
    roles.py          who the caller is, and what that role may do
    routes.py         `@route`, which stands above each handler, and how a request is checked by it
    values.py         the kinds of arguments
    answers.py        how outcomes and errors become answers, whose types are in `bodies.py`
    openapi.py        the description that is made of the routes, with its schemas from `components.py`
    metrics.py        the page for Prometheus
    health_port.py    `/livez` and `/readyz` by plain HTTP, on a port of its own

The routes and their handlers are in `sessions.py`, `nodes.py`, `cluster.py`, `audit_stream.py` and `audit_files.py`.

`Node(api=True)` imports the server and hands itself to it. So the files that serve the API import `Node` only for their
annotations.
"""
