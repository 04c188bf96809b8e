"""The demo convicts real nodes that have a planted defect, in the row of the promise that it breaks."""

import os
import subprocess
import sys

import pytest

from tests.released.trees import plant

pytestmark = pytest.mark.real_clock

# Each has the beginning of the broken promise, and the texts in the source with what replaces them.
DEFECTS = {
    "a node overrates its lease": (
        "A partitioned node stops",
        {"lease_ns = self._replica.holder_lease_ns()": "lease_ns = self._replica.holder_lease_ns() * 2"},
    ),
    "a failover comes a second early": (
        "A failover waits",
        {"return acts_until_ms(node) <= now_ms": "return acts_until_ms(node) <= now_ms + 1_000"},
    ),
    "a takeover is recorded as a refusal": (
        "Each change of the demo's",
        {'record, "OwnerChanged", binding, reason)': 'record, "Refused", binding, reason)'},
    ),
}


@pytest.mark.parametrize(("promise", "replacements"), DEFECTS.values(), ids=DEFECTS)
def test_a_defect_breaks_its_promise(promise, replacements, tmp_path):
    broken = plant(replacements, tmp_path)
    for compiled in broken.path.rglob("*.so"):  # It would be imported in place of the changed source.
        compiled.unlink()
    environment = {**os.environ, "PYTHONPATH": str(broken.path)}
    command = [sys.executable, "-m", "raftstore", "demo"]
    ended = subprocess.run(command, cwd=broken.path, env=environment, capture_output=True, text=True, check=False)
    assert ended.returncode == 1, ended.stdout + ended.stderr
    assert any(promise in line and " NO " in line for line in ended.stdout.splitlines()), ended.stdout
