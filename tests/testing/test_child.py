"""A child process dies with its parent, whichever `setpriv` the machine has."""

import os
import shutil
import signal
import socket
import subprocess
import sys

import pytest

from raftstore.testing.child import dies_with_parent, python_environment

BUSYBOX_SETPRIV = "#!/bin/sh\necho \"setpriv: unrecognized option '--pdeathsig'\" >&2\nexit 1\n"
PARENT = """
import socket, sys
from raftstore.testing.child import ChildProcess
ChildProcess(["/bin/sh", "-c", "echo started; read line"], talk=socket.socket(fileno=int(sys.argv[1]))).wait()
"""


@pytest.fixture(params=["installed", "busybox", "none"])
def setpriv(request, tmp_path, monkeypatch):
    """Leave only this kind of `setpriv` on the PATH."""
    (tmp_path / "true").symlink_to(shutil.which("true"))
    if request.param == "busybox":
        (tmp_path / "setpriv").write_text(BUSYBOX_SETPRIV)
        (tmp_path / "setpriv").chmod(0o755)
    if request.param != "installed":
        monkeypatch.setenv("PATH", str(tmp_path))


def test_a_child_runs_and_dies_with_its_parent(setpriv):
    ours, theirs = socket.socketpair()
    ours.settimeout(60)
    with ours:
        with theirs:
            command = [sys.executable, "-c", PARENT, str(theirs.fileno())]
            parent = subprocess.Popen(command, env=python_environment(), pass_fds=[theirs.fileno()])
        with parent:
            try:
                assert ours.recv(100) == b"started\n"
            finally:
                parent.kill()
        assert ours.recv(100) == b""  # No process holds the other end any longer.


@pytest.mark.parametrize("number", [signal.SIGPIPE, signal.SIGXFSZ])
def test_a_child_does_not_ignore_the_signals_that_python_ignores(setpriv, number, tmp_path):
    command = [*dies_with_parent(), "/bin/sh", "-c", f"ulimit -c 0; kill -{number:d} $$"]
    assert subprocess.run(command, cwd=tmp_path).returncode == -number


def test_a_missing_program_is_reported(setpriv):
    command = [*dies_with_parent(), "no-such-program"]
    done = subprocess.run(command, capture_output=True, text=True, env=os.environ | {"LC_ALL": "C"})
    [line] = done.stderr.splitlines()
    assert done.returncode == 127 and "no-such-program: No such file" in line
