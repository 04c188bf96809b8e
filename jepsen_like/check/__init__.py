"""Tests somebody's own gateway under faults. docs/check.md says how to use it.

| file | job |
|---|---|
| `command.py`, `schedule.py` | The command `check`, and the faults and clients that its seed chooses. |
| `fixture.py`, `blocking.py` | The pytest fixture, and the object that it gives to a test. |
| `run.py` | One check from start to verdict. Both of the above drive it. |
| `subject.py`, `user_code.py` | What is checked, how the user's code is found, and how its errors are shown. |
| `gateways.py`, `faults.py`, `clients.py` | The three processes, their faults, and their clients. |
| `node_process.py`, `journal.py` | What runs in each process, and the file in which it notes what the data path says. |
| `extra_calls.py`, `loop_watch.py` | In that process: the calls that are rare otherwise, and who blocks the loop. |
| `probing.py` | Asks the user's probe, from outside of these processes. |
| `account.py` | When one gateway certainly served which client. **Read here why no conviction is false.** |
| `overdue.py` | When a client that is still not served counts against the gateway. |
| `findings.py`, `hints.py` | What is wrong with three such accounts, and which mistake may be behind it. |
| `warnings.py` | What breaks no promise, and is worth mending all the same. |
| `outcome.py`, `record.py` | The verdict as text, and the files and pages of a run. |
"""

from jepsen_like.check.blocking import Convicted, GatewayCheck
from jepsen_like.check.user_code import CouldNotCheck

__all__ = ["Convicted", "CouldNotCheck", "GatewayCheck"]
