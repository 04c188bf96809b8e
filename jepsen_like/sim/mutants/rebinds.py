"""Defects of `rebind`, with which a handle records a new address."""

from jepsen_like.sim.patching import Defect, edit, several
from raftstore.node.handles import write_queue, writes
from raftstore.node.handles.application import HandleApplication
from raftstore.node.handles.writes import HandleWrites
from raftstore.ownership import transitions

REBIND_MUTANTS: dict[str, Defect] = {
    "rebind-ends-its-handle": Defect(
        "A rebind ends the handle, as a `reattach` does.",
        "rebinds",
        edit(
            HandleWrites._write,
            "_queue_of(entry).rebinds = ",
            'self._end(entry.session_id, "REPLACED")\n_queue_of(entry).rebinds = ',
        ),
    ),
    "ended-handle-rebinds": Defect(
        "A handle that has ended still changes the binding during its release.",
        "rebinds",
        several(
            edit(HandleWrites._rebind, " or not handle", ""),
            edit(HandleWrites._record_for_rebind, "entry.handle or entry.is_leaving", "True"),
        ),
    ),
    "rebind-swallows-a-save": Defect(
        "A waiting save is merged into a later rebind, which does not store its value.",
        "handle_values",
        edit(write_queue._by_kind, "type(save.value)", "object"),
    ),
    "rebind-beats-a-reconnect": Defect(
        "A rebind spends a counter, so a reconnect that has read the session before it loses.",
        "races",
        edit(transitions._rebind, "record._replace(", "record._replace(nonce=record.nonce + 1, "),
    ),
    "rebind-follows-the-offer": Defect(
        "An owner offers the session while a rebind is in flight.",
        "rebinds",
        edit(
            HandleApplication.end,
            "registry.runtime.departures.note_write(ticket)",
            'ticket.request.op.name == "rebind" or registry.runtime.departures.note_write(ticket)',
        ),
    ),
    "new-binding-is-foreign": Defect(
        "A handle does not recognize the binding that it has stored, so its last value is dropped.",
        "handle_writes",
        edit(writes.is_bound_to, "if rebinds is None:", "if True:"),
    ),
}
