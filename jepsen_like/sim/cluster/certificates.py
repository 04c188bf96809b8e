"""The node certificates, and the check of the revocations in the cluster map.

Simulated connections have no TLS, so a certificate is just the start of its validity period, in Unix seconds.
"""

from collections.abc import Callable

from raftstore.members import ClusterMap

FIRST_START_S = 1  # for a certificate that was never renewed


class Certificates:
    """The current certificate of each node, and the revocations that operators have undone."""

    def __init__(self, violation: Callable[[str, str], None]) -> None:
        self._violation = violation
        self._starts_s: dict[str, int] = {}
        self.forgotten: set[tuple[str, int]] = set()  # names, each with the time of its revocation

    def start_s(self, node_id: str) -> int:
        return self._starts_s.get(node_id, FIRST_START_S)

    def renew(self, node_id: str, start_s: int) -> None:
        self._starts_s[node_id] = max(start_s, self.start_s(node_id))

    def check_change(self, previous: ClusterMap, proposed: ClusterMap) -> None:
        """Check a proposed map. It must keep all revocations and must not lock out a majority."""
        for name, before_s in previous.revoked.items():
            if proposed.revoked.get(name, 0) < before_s and (name, before_s) not in self.forgotten:
                self._violation("revocation", f"map {proposed.version} drops the revocation of {name} unrequested")
        is_stricter = any(before_s > previous.revoked.get(name, 0) for name, before_s in proposed.revoked.items())
        shut_out = [name for name in proposed.seats if self.start_s(name) < proposed.revoked.get(name, 0)]
        if is_stricter and shut_out and 2 * len(shut_out) >= len(proposed.seats):
            self._violation("revocation", f"map {proposed.version} locks out {shut_out}, leaving no majority")
