"""Decides when the gateways have had enough time, so that anything still missing is their fault.

It counts polls rather than seconds, and only while every node holds its lease and no data path call is in flight. A
busy machine therefore gets more time, and at worst there is no verdict.
"""

import time
from collections.abc import Sequence

from jepsen_like.check.account import Account
from jepsen_like.check.journal import now_ns

POLL_S = 0.05
FRESH_NS = 10**9  # An older tick says nothing about the current state.
GRACE_S = 10.0  # how long all nodes must be healthy and idle, in addition to two leases
CHECK_WAIT_MAX_S = 90.0  # the limit for one wait, in addition to four leases


class OverdueTimer:
    """The timeout of one wait."""

    def __init__(self, accounts: Sequence[Account], clients: Sequence[str], lease_ms: int) -> None:
        self._accounts = accounts
        self._clients = clients
        self._deadline = time.monotonic() + CHECK_WAIT_MAX_S + 4 * lease_ms / 1_000
        self._polls_needed = (GRACE_S + 2 * lease_ms / 1_000) / POLL_S
        self._healthy_polls = 0
        self._enough_ns = 0  # since when the gateways have had enough time. Even a slow probe must have run since then.

    @property
    def has_timed_out(self) -> bool:
        """Whether the wait must end, even without a verdict."""
        return time.monotonic() > self._deadline

    def poll(self) -> bool:
        """Count one poll, and return whether the gateways are overdue. Call this at most every POLL_S."""
        if not all(one.tick["has_lease"] and one.tick["at"] > now_ns() - FRESH_NS for one in self._accounts):
            self._healthy_polls = 0
        elif not any(one.calls for one in self._accounts):
            self._healthy_polls += 1
        if self._healthy_polls <= self._polls_needed:
            self._enough_ns = now_ns()
            return False
        return all(one.was_probed(self._clients, self._enough_ns) for one in self._accounts)

    def why_stuck(self) -> str:
        """Return why the gateways never became overdue."""
        for account in self._accounts:
            for (method, client), called_ns in account.calls.items():
                if called_ns < now_ns() - FRESH_NS:
                    return f"`{method}` of {client} at {account.node} has not returned."
            if not account.tick["at"]:
                return f"{account.node} has not started. Does its import or `prepare` hang?"
            if not account.was_probed(self._clients, now_ns() - int(GRACE_S * 1e9)):
                return f"The probe of {account.node} hangs or is very slow."
        return (
            "Not all nodes were healthy. Either a fault is still active, a method blocks, or the machine is too busy."
        )
