"""The files in raftstore/deploy/ fit to the code, and the programs for which they are made accept them."""

from __future__ import annotations

import asyncio
import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from raftstore import deploy, local_cluster
from raftstore.manage.remarks import ORDINARY
from raftstore.store.admin.metrics import ApiMetrics

ROOT = Path(__file__).parents[1]
ALERTS = deploy.path("alerts.yml")
UNIT = deploy.path(deploy.UNIT)


def test_every_metric_in_the_alert_rules_exists() -> None:
    """A rule with a misspelt metric would never fire. Some counters begin with the first thing that they count."""

    async def shown() -> str:
        async with local_cluster(3) as nodes:
            return ApiMetrics(nodes["vpn-1"].status).page().decode()

    known = set(re.findall(r"^(raftstore_\w+)", asyncio.run(shown()), re.MULTILINE))
    code = "\n".join(path.read_text() for path in (ROOT / "raftstore" / "store" / "node").glob("*.py"))
    known |= {f"raftstore_{name}_total" for name in re.findall(r'counters\[f?"(\w+)', code)}
    rules = " ".join(re.findall(r"^ +expr: (.*)$", ALERTS.read_text(), re.MULTILINE))
    named = set(re.findall(r"raftstore_\w+", rules))
    assert len(named) > 20
    assert named - known == set()


def test_ordinary_events_wake_nobody_up() -> None:
    """`raftstore status` leaves them out, too."""
    assert f'raftstore_event_total{{kind!~"{"|".join(sorted(ORDINARY))}"}} -' in ALERTS.read_text()


def test_prometheus_accepts_the_alert_rules() -> None:
    if shutil.which("promtool") is None:
        pytest.skip("not installed: promtool (Debian: prometheus)")
    checked = subprocess.run(["promtool", "check", "rules", str(ALERTS)], capture_output=True, text=True)
    assert checked.returncode == 0, checked.stderr


def firing(tmp_path: Path, alert: str, series: dict[str, str], *wanted: str) -> None:
    """Check with promtool that this alert fires after a minute, and only with these labels."""
    if shutil.which("promtool") is None:
        pytest.skip("not installed: promtool (Debian: prometheus)")
    labels = [f'ALERTS{{alertname="{alert}",alertstate="firing",severity="page",{labels}}}' for labels in wanted]
    question = {"expr": f'ALERTS{{alertname="{alert}"}}', "eval_time": "1m"}
    test = {
        "interval": "10s",
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        "promql_expr_test": [question | {"exp_samples": [{"labels": one, "value": 1} for one in labels]}],
    }
    (tmp_path / "test.yml").write_text(
        json.dumps({"rule_files": [str(ALERTS)], "evaluation_interval": "10s", "tests": [test]})
    )
    checked = subprocess.run(["promtool", "test", "rules", str(tmp_path / "test.yml")], capture_output=True, text=True)
    assert checked.returncode == 0, checked.stdout + checked.stderr


def test_only_nodes_with_a_common_leader_miss_it(tmp_path: Path) -> None:
    """Each sticky node leads alone, and has no peers."""
    leaders = {
        f'raftstore_role{{job="{job}",instance="{instance}",role="leader"}}': "1x9"
        for job in ("shared", "sticky")
        for instance in ("vpn-1", "vpn-2")
    }
    peer = 'raftstore_peer_connected{job="shared",instance="vpn-1",peer="vpn-2"}'
    firing(tmp_path, "RaftstoreNotOneLeader", {**leaders, peer: "1x9"}, 'job="shared"')


def test_a_silent_node_wakes_somebody_up(tmp_path: Path) -> None:
    """No other node misses a sticky one. Programs that are no nodes have alerts of their own."""
    series = {
        'up{job="vpn",instance="vpn-1"}': "1 0x9",
        'up{job="vpn",instance="vpn-2"}': "1x9",
        'up{job="web",instance="web-1"}': "0x9",
        'raftstore_node_info{job="vpn",instance="vpn-1"}': "1 stale",
    }
    firing(tmp_path, "RaftstoreSilent", series, 'job="vpn",instance="vpn-1"')


def test_systemd_accepts_the_unit(tmp_path: Path) -> None:
    """It only warns of keys that it does not know, so it must not say anything."""
    if shutil.which("systemd-analyze") is None:
        pytest.skip("not installed: systemd-analyze (Debian: systemd)")
    unit = tmp_path / "raftstore@vpn-1.service"
    unit.write_text(UNIT.read_text().replace("/opt/raftstore/bin/raftstore", sys.executable))
    checked = subprocess.run(["systemd-analyze", "verify", str(unit)], capture_output=True, text=True)
    assert (checked.returncode, checked.stdout + checked.stderr) == (0, "")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("typed", "offered"), [("audit o", "owner"), ("cert client alice --role g", "gateway"), ("status --wi", "--wide")]
)
def test_bash_completes_commands_and_options(typed: str, offered: str) -> None:
    """This line from docs/commands.md loads the completion, also for commands whose modules are not imported yet."""
    load = 'eval "$(_RAFTSTORE_COMPLETE=bash_source raftstore)"'
    assert load in (ROOT / "docs" / "commands.md").read_text()
    words = ["raftstore", *typed.split(" ")]
    press_tab = f"COMP_WORDS=({' '.join(words)}); COMP_CWORD={len(words) - 1}; _raftstore_completion raftstore"
    script = f'{load}; {press_tab}; echo "${{COMPREPLY[@]}}"'
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    found = subprocess.run(["bash", "-c", script], capture_output=True, text=True, env=environment)
    assert found.stdout.split() == [offered], found.stderr
