"""The `service.py` of the gunicorn recipe in docs/embed/workers.md. It has the routes of examples/web_worker.py."""

import os

from raftstore import Binding

host = None  # The recipe sets it.


def last_value(_handle):
    return b"last"


def app(environ, start_response):
    """Log the user in, and keep the session after the response."""
    user = environ["PATH_INFO"].removeprefix("/")
    if user:
        host.login(user, binding=Binding("http", "tcp", "local"))
    start_response("200 OK" if user or host.is_ready else "503 Service Unavailable", [])
    return [f"process {os.getpid()} serves {user}\n".encode()]
