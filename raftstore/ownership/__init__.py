"""The ownership machine: it decides from the log alone which node owns which session.

Start with `transitions.py`, which has the rules. `machine.py` applies them to the log entries.
"""

from raftstore.ownership.machine import StateMachine
from raftstore.ownership.records import ATTACHED, TERMINATED, SessionRecord, to_session

__all__ = ["ATTACHED", "TERMINATED", "SessionRecord", "StateMachine", "to_session"]
