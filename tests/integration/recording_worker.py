"""A worker that records when its handles are true: `python recording_worker.py SOCKET RECORD RESIDENT`.

It logs in the session RESIDENT, and then competes with all other workers for the sessions `ROAMING`. Each line of
RECORD is a JSON list: a time on CLOCK_BOOTTIME, and the handles that were true after it. A handle is its session and
the time at which the worker got it. A false handle stays false, so it was true all the time in between.
"""

import asyncio
import json
import os
import random
import signal
import sys
import time
from contextlib import suppress

from raftstore import Binding, RaftstoreError, WorkerHost

ROAMING = [f"roaming-{number}" for number in range(6)]
CALLERS = 2
CALL_EVERY_S = 0.05
LOOK_EVERY_S = 0.02
BINDING = Binding(f"worker-{os.getpid()}", "udp", "192.0.2.1:1")


def now_ns():
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME)


class Recorder:
    def __init__(self, path):
        self._file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND)  # unbuffered, because of SIGKILL
        self._since_ns = {}

    def add(self, handle):
        self._since_ns[handle] = now_ns()
        self.look()

    def look(self, *_signal):
        before_ns = now_ns()
        live = [(handle.session_id, since_ns) for handle, since_ns in list(self._since_ns.items()) if handle]
        os.write(self._file, json.dumps([before_ns, live]).encode() + b"\n")

    def forget(self, handle):
        self._since_ns.pop(handle, None)


async def compete(host, recorder, stopping):
    while not stopping.is_set():
        session_id = random.choice(ROAMING)
        with suppress(RaftstoreError):
            if random.random() < 0.2:
                recorder.add(await host.login(session_id, binding=BINDING))
            else:
                session = await host.get(session_id)
                recorder.add(await host.reconnect(session, binding=BINDING, counter=now_ns() // 1_000))
        await asyncio.sleep(CALL_EVERY_S)


async def main(socket, record, resident):
    recorder = Recorder(record)
    signal.signal(signal.SIGCONT, recorder.look)  # After a pause it checks before the event loop reads any event.
    stopping = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)
    async with WorkerHost(socket, on_arrival=recorder.add, on_release=recorder.forget, release_veto=True) as host:
        recorder.add(await host.login(resident, binding=BINDING, timeout_ms=30_000))
        callers = asyncio.gather(*(compete(host, recorder, stopping) for _ in range(CALLERS)))
        while not callers.done():
            recorder.look()
            await asyncio.sleep(LOOK_EVERY_S)
        await callers


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
