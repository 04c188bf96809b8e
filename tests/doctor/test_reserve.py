"""`raftstore doctor` warns about a gateway that runs without the systemd unit's resource reservation."""

import os

import pytest

from raftstore.doctor import Verdict, examine
from raftstore.doctor.reserve import check_reserve
from raftstore.system import priority
from raftstore.testing.processes import LocalProcesses

pytestmark = pytest.mark.real_clock


async def test_the_node_process_is_checked_and_not_the_doctor_process(monkeypatch):
    async with LocalProcesses(1) as cluster:
        node = cluster.config.node("vpn-1")
        pid = cluster.pids()["vpn-1"]
        os.setpriority(os.PRIO_PROCESS, pid, max(1, os.nice(0)))

        def found(**options):
            return [c for c in examine(cluster.config, "vpn-1", **options).checks if c.name == "reserve"]

        assert found() == []  # It is not a gateway.
        [check] = found(gated_devices=["lo"])
        assert check.verdict is Verdict.WARNING and "without CPU priority" in check.detail

        monkeypatch.setattr(priority, "nice", {pid: -15}.get)
        monkeypatch.setattr(priority, "oom_score_adjust", {pid: 0}.get)
        assert "without protection from the OOM killer" in next(check_reserve(node)).detail
        monkeypatch.setattr(priority, "oom_score_adjust", {pid: -900}.get)
        assert next(check_reserve(node)).verdict is Verdict.OK

        cluster.kill("vpn-1")
        assert list(check_reserve(node)) == []
