"""Runs the image's entry point without a container engine, on three machines in network namespaces.

Each node gets what docs/operate/containers.md gives its container: the user, the capabilities, a read-only root and a
volume.
"""

import os
import re
import shlex
import subprocess
import sysconfig
import urllib.request
from pathlib import Path

import pytest

from raftstore.testing.child import ChildProcess
from raftstore.testing.devices import make_device
from raftstore.testing.waiting import wait_until
from tests.cli.audit_rig import write
from tests.support.fake_cluster import cli
from tests.wireguard.documented import ROOT
from tests.wireguard.example_network import ExampleNetwork
from tests.wireguard.rig import sh

pytestmark = [pytest.mark.real_clock, pytest.mark.skipif(os.geteuid() != 0, reason="this needs root")]

PAGE = (ROOT / "docs/operate/containers.md").read_text()
GUIDE = (ROOT / "docs/run/first-vpn.md").read_text()
INIT = ["init", ".", *re.search(r"^raftstore init gw (.*\\\n.*)", GUIDE, re.MULTILINE)[1].replace("\\\n", "").split()]
CAPABILITIES = ",+".join(["-all", *re.search(r"--cap-add (\S+)", PAGE)[1].lower().split(",")])
AS_GATEWAY = ["setpriv", "--no-new-privs", f"--bounding-set={CAPABILITIES}"]
# The one capability lets this user reach the interpreter that runs the tests, which may be in a private directory.
AS_USER = ["setpriv", "--no-new-privs", "--reuid=1000", "--regid=0", "--clear-groups"]
AS_USER += ["--pdeathsig=keep"]  # Otherwise changing the user undoes the `--kill-child` below.
AS_USER += [f"--{kind}=-all,+dac_read_search" for kind in ("bounding-set", "inh-caps", "ambient-caps")]
NUMBERS = {"vpn-1": 1, "vpn-2": 2, "witness": 9}
ROUTER = "10.0.0.254"
HEALTH_PORT = 7600
PATIENCE_S = 120
# The host's /tmp has the files of the tests, so the entry point unpacks below /run instead.
ENTRY_POINT = (ROOT / "deploy" / "entrypoint").read_text().replace("/tmp/raftstore", "/run/unpacked")
LIKE_THE_IMAGE = """
    mkdir /run/upper /run/work
    mount -t overlay -o lowerdir=/etc,upperdir=/run/upper,workdir=/run/work overlay /etc
    rm -rf /etc/raftstore; ln -s /run/unpacked /etc/raftstore; mount -o remount,bind,ro /etc
    mount -t tmpfs tmpfs /var/lib; install -d -o 1000 -g 0 -m 770 /var/lib/raftstore
"""
READ_ONLY = ["unshare", "--mount", "sh", "-ec", 'mount -o remount,bind,ro /; exec "$@"', "-"]
OWN_PROCESSES = ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc"]  # so that a kill ends wireguard-go too


class EntrypointHosts(ExampleNetwork):
    def __init__(self, stack, directory):
        super().__init__(stack, directory, gateways=0)
        self.directory = directory
        self.hosts = {name: self.machine(name, number) for name, number in NUMBERS.items()}
        for host in self.hosts.values():
            sh(host, LIKE_THE_IMAGE)
        forward = "type nat hook prerouting priority dstnat; ip daddr 203.0.113.1 udp dport 51820 dnat to 10.0.0.10;"
        self.router.run("nft", f"table ip nat {{ chain forward {{ {forward} }}; }}")
        self.succeed(*INIT)

    def command(self, name, limits=(), arguments=()):
        environment = {
            "PATH": f"{sysconfig.get_path('scripts')}:{os.environ['PATH']}",
            "RAFTSTORE_BUNDLE": self.directory / f"{name}.bundle",
            "RAFTSTORE_HEALTH_PORT": HEALTH_PORT,
            "TMPDIR": "/run",
        }
        env = ["env", f"--chdir={self.directory}", *(f"{key}={value}" for key, value in environment.items())]
        return [*self.hosts[name].enter, *env, *limits, "bash", "-c", ENTRY_POINT, "entrypoint", *arguments]

    def attempt(self, *arguments, limits=()):
        command = self.command("vpn-1", limits, arguments)
        return subprocess.run(command, input="", text=True, capture_output=True, timeout=PATIENCE_S)

    def succeed(self, *arguments):
        done = self.attempt(*arguments)
        assert done.returncode == 0, done.stdout + done.stderr

    def repeat(self, *arguments):
        """Run this command until it succeeds."""
        try:
            wait_until(lambda: self.attempt(*arguments).returncode == 0, within_s=PATIENCE_S, poll_s=1)
        except Exception as problem:
            problem.add_note(str(self.attempt(*arguments)))
            raise

    def start_node(self, name):
        user = AS_USER if name == "witness" else AS_GATEWAY
        log = self.directory / f"{name}.log"
        process = ChildProcess(self.command(name, [*OWN_PROCESSES, *READ_ONLY, *user]), log=log)
        self.hosts[name].processes.append(process)
        return process


@pytest.fixture
def site(stack, tmp_path):
    yield EntrypointHosts(stack, tmp_path)
    for log in sorted(tmp_path.glob("*.log")):
        print(f"--- {log.name}\n{log.read_text()}")  # pytest shows it if the test has failed.


def test_a_download_survives_the_kill_of_everything_that_the_entry_point_started(site):
    nodes = {name: site.start_node(name) for name in site.hosts}
    site.succeed("bootstrap")
    site.succeed("wireguard", "add", "laptop", "--file", "laptop.conf")
    site.repeat("wireguard", "move", "--to", "vpn-2")
    site.repeat("status")
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    for host in site.hosts.values():
        with host.inside(lambda: direct.open(f"http://127.0.0.1:{HEALTH_PORT}/livez")) as response:
            assert response.status == 200

    configuration = (site.directory / "laptop.conf").read_text()
    make_device(site.client).connect(configuration)
    wait_until(lambda: "1 received" in sh(site.client, f"ping -c 1 -W 1 {ROUTER} || true"), within_s=PATIENCE_S)
    download = site.download(re.search("Address = ([0-9.]*)", configuration)[1], ROUTER)
    nodes["vpn-2"].kill()
    download.reader.settimeout(PATIENCE_S)
    download.go_on()
    assert "raftstore-vpn-2" in sh(site.hosts["vpn-2"], "ls /sys/fs/bpf"), "the gate has died with the node"

    sh(site.hosts["vpn-2"], "rm -r /run/unpacked")  # A new container has only the volume.
    site.start_node("vpn-2")
    site.repeat("status")


@pytest.mark.parametrize(
    ("change", "user", "advice"),
    [
        ("umount /sys/fs/bpf", AS_GATEWAY, "its gate would die with this container"),
        ("true", AS_USER, "must run as root"),
        ("rm vpn-1.bundle", AS_GATEWAY, "there is no bundle"),
        ("truncate --size 1000 vpn-1.bundle", AS_GATEWAY, "the bundle is truncated"),
    ],
    ids=["bpffs", "root", "bundle", "whole bundle"],
)
def test_a_gateway_that_lacks_something_refuses_to_start(site, change, user, advice):
    sh(site.hosts["vpn-1"], f"cd {shlex.quote(str(site.directory))}; {change}")
    command = site.command("vpn-1", [*READ_ONLY, *user])
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as entry_point:
        log = ""
        while "stays down" not in log and (line := entry_point.stderr.readline()):
            log += line
        entry_point.terminate()
    assert entry_point.returncode in (1, 2) and advice in log and "stays down" in log, log


def test_a_command_finds_the_node_of_a_mounted_bundle(site):
    site.succeed("config", "check", "--config", "/etc/raftstore/cluster.conf", "--node", "vpn-1")


def test_a_container_of_its_own_archives_a_full_volume(site):
    """docs/operate/kubernetes.md has an init container do this for a pod that cannot start."""
    config = site.directory / "cluster.conf"
    config.write_text(f'{config.read_text()}\n[audit]\narchive = "/var/log/raftstore"\n')
    assert cli("bundle", "--config", str(config)).exit_code == 0
    host = site.hosts["vpn-1"]
    host.inside(lambda: write(Path("/var/lib/raftstore/vpn-1/audit")))
    sh(host, "mount -t tmpfs tmpfs /var/log; mount -o remount,size=1m /var/lib; cat /dev/zero >/var/lib/filler || true")
    for command in ("archive", "verify"):
        site.succeed("audit", command, "--config", "/etc/raftstore/cluster.conf")
    sh(host, "test -s /var/log/raftstore/vpn-1/audit-0000000000000001.jsonl.gz")
