"""A lossy high-latency link. The kernel could do this (`tc netem`), but many kernels are built without it."""

import fcntl
import os
import random
import select
import struct
import threading
import time
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from raftstore.testing.namespace import Namespace

_TUNSETIFF = 0x400454CA
_TAP_WITHOUT_HEADER = 0x1002  # IFF_TAP | IFF_NO_PI
_FRAME_MAX_BYTES = 2_048
_IDLE_S = 0.1


class LongLink:
    """Sits between a switch port and its bridge. `loss` is the frame loss rate in each direction."""

    def __init__(self, switch: Namespace, port: str, bridge: str, rtt_ms: int, loss: float) -> None:
        self._delay_s = rtt_ms / 2_000
        self._loss = loss
        near, far = (switch.inside(partial(_open_tap, name)) for name in ("long-near", "long-far"))
        self._other_end = {near: far, far: near}
        switch.ip(
            "link add long up type bridge",
            "link set long-far master long up",
            f"link set long-near master {bridge} up",
        )
        self._has_ended = threading.Event()
        self._thread = ThreadPoolExecutor(1)
        self._work = self._thread.submit(self._run)
        switch.ip(f"link set {port} master long")

    def _run(self) -> None:
        waiting: deque[tuple[float, int, bytes]] = deque()  # when each frame arrives, and at which end
        while not self._has_ended.is_set():
            pause_s = waiting[0][0] - time.monotonic() if waiting else _IDLE_S
            for end in select.select(list(self._other_end), [], [], max(0.0, pause_s))[0]:
                frame = os.read(end, _FRAME_MAX_BYTES)
                if random.random() >= self._loss:
                    waiting.append((time.monotonic() + self._delay_s, self._other_end[end], frame))
            while waiting and waiting[0][0] <= time.monotonic():
                _, end, frame = waiting.popleft()
                os.write(end, frame)

    def close(self) -> None:
        """Cut the link. If the thread has failed, raise its error, because the results would be wrong."""
        self._has_ended.set()
        self._thread.shutdown()
        for end in self._other_end:
            os.close(end)
        self._work.result()


def _open_tap(name: str) -> int:
    descriptor = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(descriptor, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _TAP_WITHOUT_HEADER))
    return descriptor
