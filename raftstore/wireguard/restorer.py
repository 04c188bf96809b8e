"""Compares a running gateway's kernel state with the desired state, and restores what others have removed.

| what is compared | after a notification about | and otherwise every |
|---|---|---|
| the gate's filters | `tc` filters or devices; tcx sends none, and is polled | `GATE_EVERY_S` |
| the machine's setup | devices, addresses, routes, rules or `tc` filters | `SWEEP_S` |
| its nftables tables | nftables | |
| its cheap parts, which trigger few notifications | | `QUICK_CHECK_EVERY_S` |
| the device with its clients | the tunnel, `inner`, or a lost route to a client | `CLIENTS_EVERY_S`, or more |

The periodic comparisons also reveal a failing command before a takeover needs it.
"""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Any

from raftstore.config import WireguardTable
from raftstore.gate import Gate
from raftstore.gateway.checks import HealthCheck
from raftstore.system.programs import CommandError
from raftstore.wireguard.kernel.changes import ROUTING, CheckSchedule, KernelChanges
from raftstore.wireguard.kernel.data_path import KernelPath, Step
from raftstore.wireguard.kernel.notifications import Subject
from raftstore.wireguard.kernel.routes import count_kept
from raftstore.wireguard.kernel.state import has_link

GATE_EVERY_S = 5.0  # The gate's filters are checked this often, even without a notification.
QUICK_CHECK_EVERY_S = 8.0  # A sysctl or multicast address that changes silently is restored within this time.
CLIENTS_EVERY_S = 10.0  # The same for a proxy entry, and for WireGuard's key, port and peers.
COMPARED_CLIENTS_PER_S = 100  # With more clients that interval grows, to keep the cost flat.
PASSED_ROUTES_PER_S = 10_000  # It also grows with the machine's routes, which the kernel scans to list client routes.

log = logging.getLogger("raftstore.gateway")


class Restorer:
    """Runs the comparisons. Call the methods from the event loop. `do` runs a function in the data path thread.

    `restore_clients` compares the clients that are served here, and returns what it changed.
    """

    def __init__(
        self,
        node_id: str,
        settings: WireguardTable,
        path: KernelPath,
        do: Callable[..., Awaitable[Any]],
        restore_clients: Callable[[], Awaitable[list[str]]],
        changes: KernelChanges,
    ) -> None:
        self._node_id = node_id
        self._tunnel = settings.device
        self._path = path
        self._do = do
        self._restore_clients = restore_clients
        self._notifications = changes.notifications
        self._gate = CheckSchedule(changes, (Subject.FILTERS, Subject.SETUP), pause_s=0.0, sweep_s=GATE_EVERY_S)
        self._machine = CheckSchedule(changes, (*ROUTING, Subject.FILTERS))
        self._tables = CheckSchedule(changes, [Subject.FIREWALL])
        self._quick_check = CheckSchedule(changes, (), sweep_s=QUICK_CHECK_EVERY_S)
        self._clients = CheckSchedule(changes, [Subject.TUNNEL], sweep_s=CLIENTS_EVERY_S)
        self._unheard: dict[Subject, str] = {}  # as last logged
        self._changed: list[str] = []  # by the comparison in progress
        self._errors: list[str] = []  # of the comparison in progress, or of the last one
        self.check = HealthCheck(fall=2)  # A single failure may be a race with another program.

    def hurry(self) -> None:
        """Make the next calls compare everything."""
        for schedule in (self._gate, self._machine, self._clients):
            schedule.hurry()

    def reset(self) -> None:
        """Forget the failures, because the data path was set up again."""
        self.check.note(None)
        self.hurry()

    async def is_attached(self, gate: Gate) -> bool:
        """Return whether the devices have the gate's filters. They are queried only if that may have changed."""
        if not self._gate.is_due() and not await asyncio.to_thread(gate.has_tcx_changed):
            return True
        with self._gate.checking():
            is_attached = await asyncio.to_thread(gate.is_attached)
        if not is_attached:
            self._gate.hurry()
        return is_attached

    async def restore(self, clients: int) -> bool:
        """Run the comparisons that are due for a device with this many clients, and return whether there were any.

        They run in steps, so that arriving clients do not have to wait.
        """
        if self.check.failures or not has_link(self._tunnel):
            self.hurry()
        if self._path.owes_comparison_of_clients():
            self._clients.repeat()
        if not any(schedule.is_due() for schedule in (self._machine, self._tables, self._quick_check, self._clients)):
            return False
        self._changed, self._errors = [], []
        await self._compare()
        worth_s = clients / COMPARED_CLIENTS_PER_S + count_kept(self._tunnel) / PASSED_ROUTES_PER_S
        self._clients.sweep_s = max(CLIENTS_EVERY_S, worth_s)
        if self._changed:
            changed = ", ".join(self._changed)
            log.warning("%s restored kernel state that had changed: %s", self._node_id, changed)
        self.check.note(f"its kernel configuration cannot be restored: {self._errors[0]}" if self._errors else None)
        self._log_unheard()
        return True

    async def _compare(self) -> None:
        if self._machine.is_due():
            with self._machine.checking(), self._tables.checking(), self._quick_check.checking():
                await self._take(self._path.machine_steps())
        elif self._quick_check.is_due():
            with self._quick_check.checking():
                await self._take(self._path.quick_steps())
        if self._tables.is_due():
            with self._tables.checking():
                await self._take(self._path.table_steps())
        has_cost_sessions = bool(self._changed) and self._path.owes_comparison_of_clients()
        if has_cost_sessions or self._clients.is_due():
            with self._clients.checking():
                await self._take(self._path.device_steps())
                with self._noting_errors():
                    self._changed += await self._restore_clients()

    async def _take(self, steps: Sequence[Step]) -> None:
        for step in steps:
            with self._noting_errors():
                self._changed += await self._do(step)

    @contextlib.contextmanager
    def _noting_errors(self) -> Iterator[None]:
        try:
            yield
        except CommandError as problem:
            self._errors.append(str(problem))

    def _log_unheard(self) -> None:
        unheard = self._notifications.unheard
        for subject, why in unheard.items() - self._unheard.items():
            log.warning(
                "%s is polling %s, because it gets no notifications about them: %s", self._node_id, subject.value, why
            )
        self._unheard = unheard
