"""Records when a node has been lost for a reattach window, and when that ends. `checkers/lifetimes.py` reads this.

Like `losses.py`, it reads the leases and the timestamp of each entry, and ignores the product's own conclusions.
"""

from collections.abc import Callable

from raftstore.ownership import StateMachine


class Absences:
    """Follows the log of one cluster."""

    def __init__(self, cluster_id: str, record: Callable[..., object]) -> None:
        self._cluster_id = cluster_id
        self._record = record
        self._index = 0
        self._ends_ms: dict[str, int] = {}  # of each node's leases, after the previous entry
        self._absent: set[str] = set()

    def applied(self, machine: StateMachine) -> None:
        """Process the entry that a replica has just applied, unless another replica applied it first."""
        if machine.index <= self._index:
            return
        self._index = machine.index
        self._compare(machine)  # The entry's operations begin with the previous leases.
        self._ends_ms = {name: max(node.lease_until_ms, node.fence_until_ms) for name, node in machine.nodes.items()}
        self._compare(machine)

    def _compare(self, machine: StateMachine) -> None:
        since_ms = machine.clock_ms - int(machine.params["reattach_window_ms"])
        absent = {node_id for node_id, end_ms in self._ends_ms.items() if end_ms <= since_ms}
        for node_id in sorted(absent ^ self._absent):
            kind = "owner_absent" if node_id in absent else "owner_present"
            value = {"cluster": self._cluster_id, "index": machine.index}
            self._record("observer", "info", kind, value=value, node=node_id)
        self._absent = absent
