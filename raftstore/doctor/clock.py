"""Checks the clock. Ownership does not depend on the time of day, but certificates and WireGuard handshakes do."""

import ctypes
import os
from collections.abc import Iterator

from raftstore.doctor.report import Check, Verdict

NAME = "clock"
OFFSET_MAX_S = 2.0  # An HTTP response gives the time in whole seconds, so a smaller offset is undetectable.
USE_NTP = "Enable NTP, for example with `timedatectl set-ntp true`."

_TIME_ERROR = 5  # what adjtimex(2) returns while no NTP client keeps the clock
_TIMEX_BYTES = 512  # more than `struct timex` takes on any architecture


def check_clock() -> Iterator[Check]:
    """Ask the kernel whether the clock is synchronized. Inside the systemd unit, `ProtectClock` forbids that call."""
    request = ctypes.create_string_buffer(_TIMEX_BYTES)  # An all-zero request only reads.
    state = ctypes.CDLL(None, use_errno=True).adjtimex(request)
    if state < 0:
        detail = f"the kernel does not report whether the clock is synchronized: {os.strerror(ctypes.get_errno())}"
        yield Check(NAME, Verdict.UNCHECKED, detail, "Check with `timedatectl`.")
    elif state == _TIME_ERROR:
        yield Check(NAME, Verdict.WARNING, "the clock is not synchronized", USE_NTP)
    else:
        yield Check(NAME, Verdict.OK, "the clock is synchronized")


def check_offset(node_id: str, ahead_s: float) -> Check:
    """Check the offset between another node's clock and the local one."""
    if abs(ahead_s) <= OFFSET_MAX_S:
        return Check(NAME, Verdict.OK, f"the clock of {node_id} agrees with the local clock")
    detail = f"the clock of {node_id} is {abs(ahead_s):.0f} s {'ahead of' if ahead_s > 0 else 'behind'} the local clock"
    return Check(NAME, Verdict.WARNING, detail, f"{USE_NTP} Do that on both machines.")
