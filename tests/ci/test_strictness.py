"""The checks in .ci fail on two things that a plain `pytest` forgives: a missing program, and a deprecation."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from checks.machine import ENVIRONMENT, PROJECT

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
    done = subprocess.run(command, cwd=PROJECT, capture_output=True, text=True)
    assert done.returncode == 1, done.stdout + done.stderr
    assert "1 failed, 1 skipped, 1 error" in done.stdout
    assert "This test must run here. Skipped: not installed: nginx" in done.stdout


WARNING = """
import warnings

def test_deprecated(): warnings.warn("use something else", DeprecationWarning)

def test_leak(): warnings.warn("unclosed socket", ResourceWarning)
"""


@pytest.mark.parametrize(("is_check", "summary"), [(True, "2 failed"), (False, "1 failed, 1 passed, 1 warning")])
def test_a_deprecation_fails_only_the_checks(is_check: bool, summary: str, tmp_path: Path) -> None:
    (tmp_path / "test_warning.py").write_text(WARNING)
    (tmp_path / "conftest.py").write_text("from tests.conftest import pytest_configure")
    command = [sys.executable, "-m", "pytest", str(tmp_path), "-c", "pyproject.toml", "-o", "addopts="]
    command += ["--rootdir", str(tmp_path), "--confcutdir", str(tmp_path)]
    environment = ENVIRONMENT if is_check else {"PATH": os.environ["PATH"]}
    done = subprocess.run(command, cwd=PROJECT, env=environment, capture_output=True, text=True)
    assert summary in done.stdout, done.stdout + done.stderr
