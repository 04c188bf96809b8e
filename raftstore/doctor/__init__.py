"""Checks whether this machine can run its node, before or after it starts. `raftstore doctor` prints the result.

    report = examine(ClusterConfig.load("cluster.conf"))
    for check in report.checks:
        print(check.verdict, check.name, check.detail, check.remedy)

An examination changes nothing. It takes no lock, creates no device and listens on no port. It only writes a nameless
file in each of the node's directories, and creates an empty directory in the bpffs. Both are gone at once.
A gateway under `raftstore run` repeats it, so `raftstore status` reports the same problems (`watch.py`).
Start reading at `examination.py`, which chooses the checks. Most other files hold the checks of one subject.
"""

from raftstore.doctor.examination import examine
from raftstore.doctor.report import Check, Report, Verdict

__all__ = ["Check", "Report", "Verdict", "examine"]
