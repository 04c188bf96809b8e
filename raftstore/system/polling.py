"""The deadline and the pauses of a loop that waits for a condition by trying again."""

import asyncio
import time


class Polling:
    """Paces attempts until `timeout_s` from now. Pause after each failed attempt, and give up if that returns False.

    A pause is never cut short, and an attempt follows each one. So the last attempt ends at or after the deadline, and
    a process that was suspended during a pause looks once more before it gives up.
    """

    def __init__(self, timeout_s: float, interval_s: float) -> None:
        self._deadline_s = time.monotonic() + timeout_s
        self._interval_s = interval_s

    async def pause(self) -> bool:
        """Sleep for one interval and return True, or return False at once if the deadline has passed."""
        if time.monotonic() >= self._deadline_s:
            return False
        await asyncio.sleep(self._interval_s)
        return True

    def pause_blocking(self) -> bool:
        """Like `pause`, for code without an event loop."""
        if time.monotonic() >= self._deadline_s:
            return False
        time.sleep(self._interval_s)
        return True
