"""`raftstore doctor` and a node on real file systems that refuse writes. All run in a namespace of their own."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from raftstore.system.programs import run, which
from raftstore.testing.files import temporary_directory, write_cluster
from raftstore.testing.namespace import Namespace

pytestmark = [pytest.mark.real_clock, pytest.mark.skipif(os.geteuid() != 0, reason="only root can mount a file system")]

USER = 54_321
WAIT_S = 60
# The user may be unable to read the interpreter's files, so a first run as root imports everything.
AS_USER = f"""
import os, sys
from click.testing import CliRunner
from raftstore.cli.main import main
CliRunner().invoke(main, sys.argv[1:])
os.setgroups([]); os.setgid({USER}); os.setuid({USER})
main(sys.argv[1:])
"""


class Machine:
    def __init__(self, host: Namespace, directory: Path) -> None:
        self.host = host
        self.directory = directory
        self.config = write_cluster(
            directory, {"vpn-1": {"peer": "127.0.0.1:7400"}}, storage={"disk_free_min_bytes": 0}
        )
        self.data = self.config.node("vpn-1").data_dir
        self.volume = self.data.parent
        self.volume.mkdir(exist_ok=True)

    def sh(self, script: str) -> str:
        return run("sh", "-ec", script, within=self.host.enter)

    def mount_ext4(self, options: str = "") -> str:
        """Return the device."""
        if which("mkfs.ext4") is None or not os.path.exists("/dev/loop-control"):
            pytest.skip("this needs mkfs.ext4 and loop devices")
        image = self.directory / "image"
        self.sh(f"truncate -s 200M {image}; mkfs.ext4 -q {options} {image}")
        return self.sh(
            f"mount -o loop,errors=remount-ro {image} {self.volume}; findmnt -no SOURCE {self.volume}"
        ).strip()

    def run(self, command: str, *words: str, python=("-m", "raftstore")) -> subprocess.CompletedProcess:
        words = (command, "--config", str(self.config.source), "--node", "vpn-1", *words)
        line = [*self.host.enter, sys.executable, *python, *words]
        return subprocess.run(line, capture_output=True, text=True, timeout=WAIT_S, check=False)

    def disk_check(self, **options) -> dict[str, str]:
        done = self.run("doctor", "-o", "json", "--timeout", str(WAIT_S), **options)
        assert done.stdout, done.stderr
        [check] = [check for check in json.loads(done.stdout)["checks"] if check["name"] == "disk"]
        return check


@pytest.fixture
def machine():
    host, directory = Namespace(), temporary_directory()
    host.ip("link set lo up")
    directory.chmod(0o755)
    yield Machine(host, directory)
    host.kill()
    shutil.rmtree(directory)


def test_the_advice_after_an_ext4_error_works(machine):
    device = machine.mount_ext4()
    holder = os.open(device, os.O_RDONLY)  # Otherwise the loop device would vanish with the mount.
    try:
        machine.sh(f"echo test >/sys/fs/ext4/{Path(device).name}/trigger_fs_error")
        check = machine.disk_check()
        assert check["verdict"] == "problem"
        commands = [f"umount {device}", f"fsck {device}"]
        for advice in (check["remedy"], machine.run("run").stderr.splitlines()[-1]):
            assert re.findall("`((?:umount|fsck) [^`]+)`", advice) == commands
        machine.sh(f"{commands[0]}; {commands[1]} -y || test $? = 1; mount {device} {machine.volume}")
        assert machine.disk_check()["verdict"] == "ok"
    finally:
        os.close(holder)


def test_a_disk_without_inodes_is_named_before_low_space(machine):
    machine.sh(f"mount -t tmpfs -o size=8m,nr_inodes=1 tmpfs {machine.volume}")
    source = Path(machine.config.source)
    source.write_text(source.read_text().replace("disk_free_min_bytes = 0", f"disk_free_min_bytes = {5 << 20}"))
    check = machine.disk_check()
    assert check["verdict"] == "problem" and "no free inodes" in check["detail"]
    assert "no free inodes" in machine.run("run").stderr


def test_a_disk_that_counts_no_inodes_has_no_problem(machine):
    machine.sh(f"mount -t tmpfs -o nr_inodes=0 tmpfs {machine.volume}")
    assert "is on tmpfs" in machine.disk_check()["detail"]


def test_a_write_that_no_flag_or_mode_forbids_is_tried(machine):
    machine.mount_ext4()
    machine.sh(f"mkdir {machine.data}; chattr +i {machine.data}")
    assert machine.disk_check()["verdict"] == "problem"


@pytest.mark.parametrize("python", [("-m", "raftstore"), ("-c", AS_USER)], ids=["root", "the user"])
@pytest.mark.parametrize(("mode", "verdict"), [("700", "ok"), ("500", "problem")])
def test_the_write_is_tried_as_the_owner_of_the_data_without_a_trace(machine, python, mode, verdict):
    machine.mount_ext4()
    machine.sh(f"install -d -m {mode} -o {USER} -g {USER} {machine.data}; chown -R {USER} {machine.directory}")
    state = f"find {machine.volume} -printf '%p %C@\\n'; stat -f -c %d {machine.volume}"
    before = machine.sh(state)
    assert machine.disk_check(python=python)["verdict"] == verdict
    assert machine.sh(state) == before


def test_a_directory_that_the_owner_of_the_key_could_not_create_is_a_warning(machine):
    """Root or a service manager may create it."""
    machine.mount_ext4()
    os.chown(machine.config.node("vpn-1").key, USER, USER)
    check = machine.disk_check()
    assert check["verdict"] == "warning" and f"{USER} cannot write to {machine.volume}" in check["detail"]


def test_another_user_cannot_check_the_write(machine):
    machine.mount_ext4()
    machine.sh(f"install -d -m 700 {machine.data}; chmod a+r {machine.config.source}")
    assert machine.disk_check(python=("-c", AS_USER))["verdict"] == "unchecked"
