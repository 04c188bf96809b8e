"""Defects that lose a last value needlessly, or without a warning."""

from jepsen_like.sim.patching import Defect, attribute, edit
from raftstore.host.worker.link import NodeLink
from raftstore.node.handles.release import HandleReleases
from raftstore.node.handles.writes import HandleWrites

LAST_VALUE_MUTANTS: dict[str, Defect] = {
    "value-in-transit-lost-silently": Defect(
        "A worker does not log the last values that it has sent into a broken connection.",
        "last_values",
        edit(NodeLink.connection_lost, "in self._values_in_doubt", "in ()"),
    ),
    "overtaken-value-lost-silently": Defect(
        "A node does not log a last value whose session another node has taken over.",
        "last_values",
        attribute(HandleReleases, "_log_drop", lambda _: lambda self, entry, why: None),
    ),
    "stop-keeps-no-value": Defect(
        "A stop without a majority counts its last values as lost, although its disk would take them.",
        "last_values",
        attribute(HandleWrites, "value_to_keep", lambda _: lambda self, entry: None),
    ),
}
