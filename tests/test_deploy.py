"""systemd accepts the unit in raftstore/deploy/, and bash completes the commands. The alerts have their own tests."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from raftstore import deploy
from raftstore.host.dispatch import STOP_RELEASES_MAX_MS
from raftstore.host.notices import NOTICE_MAX_MS
from tests.systemd.three_machines import steps_of

ROOT = Path(__file__).parents[1]
UNIT = deploy.path(deploy.UNIT)


def test_each_grace_period_has_room_for_a_pod_whose_workers_give_notice() -> None:
    files = [UNIT, *ROOT.glob("deploy/compose*.yaml"), *ROOT.glob("raftstore/deploy/kubernetes/*.yaml")]
    pattern = r"(?:TimeoutStopSec=|stop_grace_period: |terminationGracePeriodSeconds: )(\d+)"
    periods_s = [int(seconds) for file in files for seconds in re.findall(pattern, file.read_text())]
    assert len(periods_s) >= 3 and min(periods_s) > (NOTICE_MAX_MS + 2 * STOP_RELEASES_MAX_MS) / 1_000


def test_the_unit_of_an_embedded_node_has_the_reserve_of_ours() -> None:
    pattern = r"(?m)^(?:Nice|CPUWeight|MemoryMin|OOMScoreAdjust|Slice|TimeoutStopSec)=.*"
    guide = "".join(commands for _, commands in steps_of("With an embedded node"))
    ours = re.findall(pattern, UNIT.read_text())
    assert len(ours) == 6 and re.findall(pattern, guide) == ours


def test_systemd_accepts_the_unit(tmp_path: Path) -> None:
    """It only warns about unknown keys, so its output must be empty."""
    if shutil.which("systemd-analyze") is None:
        pytest.skip("not installed: systemd-analyze (Debian: systemd)")
    unit = tmp_path / "raftstore@vpn-1.service"
    unit.write_text(UNIT.read_text().replace("/opt/raftstore/bin/raftstore", sys.executable))
    checked = subprocess.run(["systemd-analyze", "verify", str(unit)], capture_output=True, text=True)
    assert (checked.returncode, checked.stdout + checked.stderr) == (0, "")


@pytest.mark.real_clock
@pytest.mark.parametrize(
    ("typed", "offered"), [("audit o", "owner"), ("cert client alice --role g", "gateway"), ("status --wi", "--wide")]
)
def test_bash_completes_commands_and_options(typed: str, offered: str) -> None:
    """This line from docs/reference/commands.md loads the completion, even for commands that are not imported yet."""
    load = 'eval "$(_RAFTSTORE_COMPLETE=bash_source raftstore)"'
    assert load in (ROOT / "docs/reference/commands.md").read_text()
    words = ["raftstore", *typed.split(" ")]
    press_tab = f"COMP_WORDS=({' '.join(words)}); COMP_CWORD={len(words) - 1}; _raftstore_completion raftstore"
    script = f'{load}; {press_tab}; echo "${{COMPREPLY[@]}}"'
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    found = subprocess.run(["bash", "-c", script], capture_output=True, text=True, env=environment)
    assert found.stdout.split() == [offered], found.stderr
