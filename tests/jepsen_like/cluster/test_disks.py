"""Tests of disks that lose power. If this machine cannot have such disks, the tests are skipped."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = """
import json, os, sys
from pathlib import Path
from jepsen_like.cluster.disks import DiskError, PowerDisks

directory = Path(sys.argv[1])
point = directory / "n1"
try:
    disks = PowerDisks(directory, {"n1": point})
except DiskError as problem:
    print(json.dumps({"why": str(problem)}))
    sys.exit()
files = {}
for name in ("synced", "unsynced"):
    files[name] = os.open(point / name, os.O_RDWR | os.O_CREAT)
    os.pwrite(files[name], b"x" * 5000, 0)
    if name == "synced":
        os.fsync(files[name])
        os.fsync(os.open(point, os.O_RDONLY))
disks.cut_power(["n1"])
try:
    os.fsync(files["unsynced"])
    refused = False
except OSError:
    refused = True
for fd in range(3, 64):
    try:
        os.close(fd)
    except OSError:
        pass
disks.unmount("n1")
disks.mount("n1")
kept = sorted(path.name for path in point.iterdir() if path.is_file() and path.stat().st_size == 5000)
disks.close()
print(json.dumps({"refused": refused, "kept": kept}))
"""


def cut_power(directory: Path) -> dict[str, object]:
    """Run the script in its own process, and return its report."""
    done = subprocess.run([sys.executable, "-c", SCRIPT, str(directory)], capture_output=True, text=True, check=True)
    report = json.loads(done.stdout)
    if "why" in report:
        pytest.skip(report["why"])
    return report


def test_a_power_cut_loses_what_was_not_synced(tmp_path: Path) -> None:
    """After the cut the disk accepts no more writes. After the next mount it holds exactly what was synced."""
    assert cut_power(tmp_path) == {"refused": True, "kept": ["synced"]}


def test_nothing_stays_mounted(tmp_path: Path) -> None:
    """The mounts belong to the process that created them. No other process sees them, and they disappear with it."""
    cut_power(tmp_path)
    assert str(tmp_path) not in Path("/proc/self/mounts").read_text()
