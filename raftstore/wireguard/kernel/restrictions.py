"""Decides which access lists a gateway's kernel has, so that no restricted client is ever served without its list.

- **Before its first packet.** A peer gets allowed IPs only after `admit`, which raises unless its list is loaded. Every
  gateway loads the lists of all clients ahead of time, so a takeover loads nothing.
- **Until its last packet.** A list stays as it was admitted until its peer is gone, whatever the table says by then.
- **Across a restart.** The previous process's filter stays until the gateway has matched the peers that it found with
  their entries, which it does before it opens the gate. So does the nftables table of 0.11.0.
- **If the lists are lost or bypassed** and cannot be loaded again, the restricted peers are removed.

A failure affects only the restricted clients, so it is a warning, and lowers no rank.
"""

import contextlib
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import NamedTuple

from raftstore.config import WireguardTable
from raftstore.gate import Gate
from raftstore.system.programs import CommandError
from raftstore.wireguard.kernel import old_access_table
from raftstore.wireguard.kernel.access_filter import AccessFilter, Lists
from raftstore.wireguard.kernel.device import Peer
from raftstore.wireguard.kernel.findings import Finding, Impact
from raftstore.wireguard.kernel.state import Address

_CANNOT = "the gateway cannot restrict clients, so it refuses those with an access list"
_NEEDS = "access lists need the gate"
_OLD_TABLE = "an nftables table of an earlier release may enforce outdated access lists"
_OLD_TABLE_REMEDY = "delete it, also from the firewall's saved rules"


class AccessPlan(NamedTuple):
    """What the shared table asks for."""

    lists: Lists
    dns: tuple[Address, ...] = ()  # the servers that every client may query


class Restrictions:
    """The access lists of one data path. All methods block, and run in its thread.

    `remove_peers` takes peers out of the data path.
    """

    def __init__(
        self, settings: WireguardTable, node_id: str, remove_peers: Callable[[Collection[Peer]], None]
    ) -> None:
        self._tunnel = settings.device
        self.filter = AccessFilter(settings, node_id)
        self._remove_peers = remove_peers
        self._plan = AccessPlan({})
        self._present: dict[str, Peer] = {}  # the restricted peers that may be in the device, by each allowed IP
        self._loaded: AccessPlan | None = None  # None if the kernel may have other lists, or none
        self._is_first_open = True
        self._is_outdated = False
        self._problem: str | None = None
        self._old_table_problem: str | None = None
        self.awaits_adoption = False  # whether a previous process has left peers, and lists that may be theirs

    @property
    def is_due(self) -> bool:
        """Whether `follow` has work to do, even with the same plan. After a failure, `restore` retries instead."""
        has_work = self._is_outdated or self._loaded is None
        return has_work and self._problem is None and not self.awaits_adoption

    def open(self, found: Collection[Peer], gate: Gate | None) -> None:
        """Begin with the peers that are already in the device. Until `adopt`, their lists count as empty."""
        self.filter.open(gate)
        if self._is_first_open:
            self._is_first_open = False
            if self.filter.exists() or self._has_old_table():
                self._present = {prefix: peer for peer in found for prefix in peer.allowed_ips}
                self.awaits_adoption = bool(found)
                self.remove_old_table()
            else:
                self._loaded = AccessPlan({})
        elif self._loaded is not None and self._loaded.lists:  # The filter may be what was missing.
            self._loaded = None
            self.follow(self._plan, {peer.key for peer in found})

    def follow(self, plan: AccessPlan, keys: Collection[str]) -> None:
        """Load the lists of all clients, while the device has the peers with these keys."""
        self._plan = plan
        self._present = {prefix: peer for prefix, peer in self._present.items() if peer.key in keys}
        self._is_outdated = True
        if not self.awaits_adoption:
            with self._guarding():
                self._load()

    def admit(self, peers: Collection[Peer]) -> None:
        """Prepare for these peers. Raises CommandError if one is restricted, and its list cannot be loaded."""
        restricted = {prefix: peer for peer in peers if peer.allow for prefix in peer.allowed_ips}
        if restricted and not self._enforces(restricted):
            self._load(restricted)
        self._note(peers)

    def adopt(self, peers: Collection[Peer]) -> None:
        """Restrict these peers, which were found in the device and match their entries, or else remove them."""
        self._note(peers)
        self.awaits_adoption = False
        with self._guarding():
            self._load()
        self.remove_old_table()

    def forget(self, peers: Iterable[Peer]) -> None:
        """Record that these peers have left the device."""
        for peer in peers if self._present else ():
            for prefix in peer.allowed_ips:
                if prefix in self._present and self._present[prefix].key == peer.key:
                    del self._present[prefix]
                    self._is_outdated = True

    def retry(self) -> list[str]:
        """Try again what has failed, notice a bypass, and return what was changed."""
        if self._loaded is not None and self._loaded.lists and self.filter.is_bypassed():
            self._loaded = None
        if (self._problem or self._loaded is None) and not self.awaits_adoption:
            with self._guarding():
                self._load()
        return self.remove_old_table() if self._old_table_problem else []

    def remove_old_table(self) -> list[str]:
        """Remove the nftables table of 0.11.0 once no peer relies on it, and return what was changed."""
        if self.awaits_adoption or self._exposed():
            return []
        try:
            changed = [old_access_table.remove_table(self._tunnel)] if self._has_old_table() else []
        except CommandError as problem:
            self._old_table_problem = str(problem)
            return []
        self._old_table_problem = None
        return changed

    def restricts(self, prefix: str) -> bool:
        """Return whether a restricted client here has this allowed IP. Any thread may call this."""
        return prefix in self._present

    def findings(self) -> list[Finding]:
        """Report why the lists cannot be loaded. Any thread may call this."""
        failures = ((_CANNOT, self._problem, _NEEDS), (_OLD_TABLE, self._old_table_problem, _OLD_TABLE_REMEDY))
        return [Finding(Impact.WARNS, f"{effect}: {why}", remedy) for effect, why, remedy in failures if why]

    def _has_old_table(self) -> bool:
        return self._tunnel in old_access_table.devices_with_table()

    def _note(self, peers: Iterable[Peer]) -> None:
        """WireGuard gives an allowed IP to the last peer that asks for it, and so does this."""
        for peer in peers:
            if peer.allow:
                self._present.update(dict.fromkeys(peer.allowed_ips, peer))
            elif self._present:
                for prefix in peer.allowed_ips:
                    self._is_outdated |= self._present.pop(prefix, None) is not None

    def _enforces(self, peers: dict[str, Peer]) -> bool:
        loaded = self._loaded
        return loaded is not None and all(loaded.lists.get(prefix) == peer.allow for prefix, peer in peers.items())

    def _exposed(self) -> list[Peer]:
        """Return the restricted peers whose lists are not safely loaded."""
        exposed = {peer.key: peer for prefix, peer in self._present.items() if not self._enforces({prefix: peer})}
        return list(exposed.values())

    def _load(self, arriving: dict[str, Peer] | None = None) -> None:
        peers = self._present | (arriving or {})
        lists = {**self._plan.lists, **{prefix: peer.allow for prefix, peer in peers.items()}}
        wanted = AccessPlan(lists, self._plan.dns if lists else ())
        try:
            if wanted != self._loaded or self._problem:  # A failure may have left a part of other lists.
                self.filter.load(wanted.lists, wanted.dns)
        except CommandError as problem:
            self._problem = str(problem)
            raise CommandError(str(self.findings()[0])) from None
        self._loaded = wanted
        self._problem = None
        self._is_outdated = False

    @contextlib.contextmanager
    def _guarding(self) -> Iterator[None]:
        """Turn a failure into a warning, and remove the peers whose lists are not safely loaded."""
        try:
            yield
        except CommandError as problem:
            self._problem = self._problem or str(problem)
            if exposed := self._exposed():
                self._remove_peers(exposed)
            if self._loaded is None:  # No peer relies on the lists in the kernel now, and they may be outdated.
                with contextlib.suppress(CommandError):
                    self.filter.load({}, ())
                    self._loaded = AccessPlan({})
