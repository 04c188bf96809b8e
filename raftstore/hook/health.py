"""The health of a gateway with a hook. `raftstore/gateway/health.py` has the rules that all gateways share.

| fault | rank | while a healthier gateway is up, logins go there, and its clients |
|---|---|---|
| its machine does not forward | doubtful | are moved, unless another of its devices forwards |
| its VPN admits nobody | doubtful | stay, because they still work |
| its VPN has stopped or hangs | doubtful | leave on their own. If it cannot release them, the gateway resigns |
| its disk is low or slow | strained | are moved |

The first three share a rank, because a client gains nothing by going from one of them to another. And a gateway counts
as healthier only if it runs the check that has failed here. One with an earlier release or hook may share the fault.
"""

from raftstore.gateway.deadline import GateDeadline
from raftstore.gateway.health import NOBODY, GatewayHealth, Trouble
from raftstore.gateway.lifecycle import Lifecycle
from raftstore.gateway.loops import Loops
from raftstore.hook.forwarding import ForwardingWatch
from raftstore.hook.watch import VpnWatch
from raftstore.node.gateway_api import DataPathInfo, Fitness, GatewayApi
from raftstore.routing import Placement

DEVICES = "the devices"  # the name in the log of the task that attaches the gate again

# The checks that a gateway runs, as its report names them
VPN_CHECK = "vpn"
FORWARDING_CHECK = "forwarding"


class HookHealth(GatewayHealth):
    """Judges a hook by its VPN, its machine's forwarding and its disk."""

    def __init__(
        self,
        store: GatewayApi,
        loops: Loops,
        deadline: GateDeadline,
        lifecycle: Lifecycle,
        vpn: VpnWatch,
        forwarding: ForwardingWatch,
    ) -> None:
        super().__init__(store, loops, deadline, lifecycle)
        self._vpn = vpn
        self._forwarding = forwarding
        self._failed_check: str | None = None  # the source of `trouble`, unless that is the disk
        self._has_failed_release = False  # whether the last one has

    def why_refusing(self) -> str | None:
        """Return why the gate cannot be attached, or None."""
        error = self._loops.last_errors.get(DEVICES)
        return error and f"its devices cannot be gated: {error}"

    def find_trouble(self) -> Trouble | None:
        """Consider the forwarding, the VPN and the disk, in that order."""
        if fault := self._forwarding.fault or self._vpn.fault:
            return Trouble(fault.why, fault.rank)
        problem = self._store.disk_problem()
        return None if problem is None else Trouble(problem, Fitness.STRAINED)

    async def examine(self) -> bool:
        """Ask the VPN, and look at the machine."""
        return await self._vpn.examine() and await self._forwarding.examine()

    def peer_info(self) -> DataPathInfo:
        """Name the checks that this gateway runs."""
        runs = {VPN_CHECK: self._vpn.has_check, FORWARDING_CHECK: bool(self._forwarding.routes)}
        return DataPathInfo(probes=" ".join(name for name, is_run in runs.items() if is_run))

    def find_fitter(self, trouble: Trouble) -> Placement:
        """Leave out the gateways that would not notice the same fault."""
        return self._store.fitter_others(trouble.serves, own=self.fitness(), running=self._failed_check)

    def check(self) -> bool:
        """Check for problems, and resign if clients that get nothing here cannot leave otherwise."""
        failed = FORWARDING_CHECK if self._forwarding.fault else VPN_CHECK if self._vpn.fault else None
        if failed and self._failed_check not in (None, failed):
            self._store.report.ask_again()  # The others answered before this fault appeared.
        self._failed_check = failed
        has_changed = super().check()
        if not self._vpn.is_down:
            self._has_failed_release = False
        elif self._has_failed_release and self.fitter.weights and self._lifecycle.may_resign:
            self._lifecycle.give_up("its VPN hangs, and other gateways are healthy")
        return has_changed

    def note_release(self, *, has_failed: bool) -> None:
        """Record the outcome of a release."""
        self._has_failed_release = has_failed

    def may_resume(self) -> bool:
        """Return whether a gateway that has resigned could release its clients again."""
        return not (self._vpn.is_down and self._has_failed_release)

    def why_sending_on(self) -> str | None:
        """Return why a login belongs at another gateway, or None. Thread-safe."""
        trouble = self.trouble
        return trouble.why if trouble is not None and self.fitter.weights else None

    def refuge(self) -> Placement:
        """Return the gateways to which the connected clients should be moved now."""
        if self._failed_check is None or (self._failed_check == FORWARDING_CHECK and self._forwarding.blocks_all):
            return self.fitter
        return NOBODY

    def own_warnings(self) -> list[str]:
        """Leave the VPN's faults to its watch, which reports them even if another gateway is healthier."""
        own = [] if self._failed_check == VPN_CHECK else super().own_warnings()
        return own + self._forwarding.warnings()
