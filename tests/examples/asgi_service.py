"""examples/web_worker.py, with a last value for each session."""

from functools import partial

import web_worker

web_worker.WorkerHost = partial(web_worker.WorkerHost, on_release=lambda _handle: b"last")
app = web_worker.app
