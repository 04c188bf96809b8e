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

**A new field of a session** changes a stored format, so it needs a new protocol level (docs/internals/releases.md), and
an operation that sets it. `tokens` is an example of a private field, and `value` of a public one.

1. Append it to `SessionRecord` in `records.py`, with the default None. Let `stored_fields` omit it while it is None, so
   that other records stay packed as they are, and add a None to `_NONES` in `sessions.py`.
2. Four functions handle a record by position, for speed, and mypy does not check them. They are `attached`,
   `recovering` and `to_session` in `records.py`, and `_new_session` in `transitions.py`. `tests/ownership/` fails until
   all have it.
3. Give snapshots that contain it a new format. Write it only from the field's protocol level on, and check it in
   `_are_valid_extras` in `snapshot.py`. Decide whether the field survives the session's end (`sweep.py`) and a restore
   (`recovery.py`).
4. Programs unpack `Session`, so that tuple cannot grow. A public field is a property, like `value` in
   `raftstore/types.py`. Search for `with_value` and `session.value` to find where the HTTP API and its client pass it
   on.
"""

from raftstore.ownership.machine import StateMachine
from raftstore.ownership.records import ATTACHED, TERMINATED, SessionRecord, to_session

__all__ = ["ATTACHED", "TERMINATED", "SessionRecord", "StateMachine", "to_session"]
