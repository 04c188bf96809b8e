"""examples/web_worker.py, with a last value for each session."""

import asyncio
import os
from functools import partial

import web_worker

RELEASE_S = float(os.environ["RELEASE_S"])

one_at_a_time = asyncio.Lock()


async def last_value(_handle):
    async with one_at_a_time:
        await asyncio.sleep(RELEASE_S)
    return b"last"


web_worker.WorkerHost = partial(web_worker.WorkerHost, on_release=last_value, release_veto=True)
app = web_worker.app
