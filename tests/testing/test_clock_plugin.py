"""Another project can load the virtual clock, before or after its own imports, and is told of its limits."""

import os
import re
import shutil
import socket
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.real_clock

PLUGIN = "raftstore.testing.virtual_clock"
# The C module of time-machine takes that for a built-in function without a check, and crashes if it is not.
TIME_MACHINE = "import inspect, time\nHAS_REAL_FUNCTION = inspect.isbuiltin(time.time)"
LIMITS = {
    "uvloop": "The timers of uvloop cannot follow the virtual clock. Run this test on the real clock",
    "multiprocessing": "A process of multiprocessing cannot share the virtual clock",
    "database": "is in another process, and the virtual clock does not wait for it",
    "shared_fixture": "The fixture `shared` has started its nodes on another clock",
}


@pytest.mark.parametrize(
    ("conftest", "options"),
    [("", ["-p", PLUGIN]), (f"import users_suite\npytest_plugins = ['{PLUGIN}']", [])],
    ids=["plugin first", "imports first"],
)
def test_a_project_runs_its_tests_on_the_virtual_clock(tmp_path, conftest, options):
    shutil.copy(Path(__file__).with_name("users_suite.py"), tmp_path)
    (tmp_path / "_time_machine.py").write_text(TIME_MACHINE)
    (tmp_path / "conftest.py").write_text(conftest)
    command = [sys.executable, "-m", "pytest", "-p", "asyncio", "--disable-plugin-autoload", "--strict-markers"]
    command += ["--assert=plain", "-q", "-rfE", *options, "users_suite.py"]
    with socket.create_server(("127.0.0.1", 0)) as database:
        environment = os.environ | {"DATABASE_PORT": str(database.getsockname()[1]), "COLUMNS": "300"}
        output = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True).stdout
    failures = dict(re.findall(r"^(?:FAILED|ERROR) users_suite.py::test_(?:limit_)?(\S+) - (.*)", output, re.MULTILINE))
    assert failures.keys() == LIMITS.keys() and " 8 passed" in output, output
    assert [name for name, message in LIMITS.items() if message not in failures[name]] == [], output


def test_a_local_cluster_needs_no_pytest():
    program = "import sys; from raftstore import *; sys.exit('pytest' in sys.modules)"
    subprocess.run([sys.executable, "-c", program], check=True)
