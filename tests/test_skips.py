"""With `--fail-skipped install`, as in .ci/run, no test vanishes because its program is missing."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.real_clock

SKIPPING = """
import pytest

@pytest.mark.skipif(True, reason="not installed: nginx")
def test_by_a_mark(): pass

def test_while_it_runs(): pytest.skip("type `apt install nftables` first")

def test_for_another_reason(): pytest.skip("compiled classes cannot be patched")
"""


def test_a_missing_program_fails_the_run(tmp_path: Path) -> None:
    (tmp_path / "test_skipping.py").write_text(SKIPPING)
    hooks = "from tests.conftest import pytest_addoption, pytest_runtest_makereport"
    (tmp_path / "conftest.py").write_text(hooks)
    command = [sys.executable, "-m", "pytest", str(tmp_path), "--fail-skipped=install"]
    done = subprocess.run(command, cwd=Path(__file__).parents[1], capture_output=True, text=True)
    assert done.returncode == 1, done.stdout + done.stderr
    assert "1 failed, 1 skipped, 1 error" in done.stdout
    assert "This test must run here. Skipped: not installed: nginx" in done.stdout
