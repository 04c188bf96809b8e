"""The ownership machine: it decides from the log alone which node owns which session.

Start with `transitions.py`, which has the rules. `machine.py` applies them to the log entries.

| files | job |
|---|---|
| `records.py`, `sessions.py`, `frozen_map.py` | The state, and how it is held in memory. |
| `batches.py` | The bytes of a log entry. |
| `nodes.py` | The operations that concern no session, such as the renewal of a lease. |
| `sweep.py`, `due_calendar.py` | What happens when time runs out. |
| `events.py`, `addresses.py`, `previous_owner.py` | The audit events. |
| `snapshot.py`, `recovery.py` | The whole state as bytes, and the first state of a restored cluster. |
| `table_room.py`, `table_journal.py` | The space in the shared table, and its latest changes. |
| `gateway_reports.py`, `ungated.py` | What gateways report, and whom one without a gate may still serve. |
"""

from raftstore.ownership.machine import StateMachine
from raftstore.ownership.records import ATTACHED, TERMINATED, SessionRecord, to_session

__all__ = ["ATTACHED", "TERMINATED", "SessionRecord", "StateMachine", "to_session"]
