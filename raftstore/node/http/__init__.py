"""The HTTP API of a node, with its health checks, its metrics and its OpenAPI document.

    server.py         opens the endpoint, and lists the handler classes
    worker_sockets.py opens the Unix sockets for workers, besides that endpoint
    callers.py        decides which connections are served
    roles.py          who the caller is, and what that role may do
    routes.py         the `@route` decorator, and the validation of requests
    values.py         the argument types
    answers.py        turns outcomes and errors into responses, whose types are in `bodies.py`
    openapi.py        generates the OpenAPI document from the routes, with schemas from `components.py`
    metrics.py        the Prometheus metrics

The routes and their handlers are in `sessions.py`, `nodes.py`, `cluster.py`, `audit_stream.py` and `audit_files.py`.

`Node` imports the server and passes itself to it, so the modules here import `Node` only for type
annotations.
"""
