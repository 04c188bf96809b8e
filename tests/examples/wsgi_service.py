"""The `service.py` of the gunicorn recipe in docs/embed/workers.md. It has the routes of examples/web_worker.py."""

import os
import threading
import time

from raftstore import Binding

RELEASE_S = float(os.environ["RELEASE_S"])

host = None  # The recipe sets it.
one_at_a_time = threading.Lock()


def last_value(_handle):
    with one_at_a_time:
        time.sleep(RELEASE_S)
    return b"last"


def app(environ, start_response):
    """Log the user in, and keep the session after the response."""
    user = environ["PATH_INFO"].removeprefix("/")
    if user:
        host.login(user, binding=Binding("http", "tcp", "local"))
    start_response("200 OK" if user or host.is_ready else "503 Service Unavailable", [])
    return [f"process {os.getpid()} serves {user}\n".encode()]
