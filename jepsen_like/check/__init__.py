"""Tests a user's gateway under injected faults. See docs/embed/check.md for usage.

| file | job |
|---|---|
| `command.py`, `schedule.py` | The `check` command, and its seeded schedule of faults and client changes. |
| `fixture.py`, `blocking.py` | The pytest fixture, and the object that it provides to a test. |
| `run.py` | One check from start to verdict. Both of the above drive it. |
| `subject.py`, `user_code.py` | The code under test: how it is loaded, and how its errors are shown. |
| `gateways.py`, `faults.py`, `clients.py` | The three processes, their faults, and their clients. |
| `node_process.py`, `journal.py` | The program that each process runs, and its journal of data path calls. |
| `extra_calls.py`, `loop_watch.py` | In that process: calls that are rare in production, and event loop stalls. |
| `probing.py` | Polls the user's probe from outside these processes. |
| `account.py` | When a gateway provably served each client. **Explains why there are no false positives.** |
| `overdue.py` | Decides when an unserved client counts as the gateway's fault. |
| `findings.py`, `hints.py` | The violations in the three accounts, and their likely causes. |
| `warnings.py` | Problems that violate no guarantee but are still worth fixing. |
| `outcome.py`, `record.py` | The verdict as text, and the files and pages of a run. |
"""

from jepsen_like.check.blocking import Convicted, GatewayCheck
from jepsen_like.check.user_code import CouldNotCheck

__all__ = ["Convicted", "CouldNotCheck", "GatewayCheck"]
