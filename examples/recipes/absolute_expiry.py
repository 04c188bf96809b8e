"""A session with `keep_alive` that ends at a fixed time, wherever its client roams."""

import asyncio
import time

from raftstore import Binding, SessionHandle, SessionHost


async def log_in_for(
    host: SessionHost,
    user: str,
    binding: Binding,
    seconds: float,
) -> SessionHandle:
    return await host.login(user, binding=binding, value=b"%f" % (time.time() + seconds))


def seconds_left(value: bytes | None) -> float:
    """Refuse a reconnect unless this is positive."""
    return float(value or 0) - time.time()


async def log_out_on_time(handle: SessionHandle) -> None:
    """Run this as a task for each handle, including those of `on_arrival`."""
    try:
        await asyncio.wait_for(handle.wait_ended(), seconds_left(handle.value))
    except TimeoutError:
        await handle.logout()
