"""Follows docs/run/containers.md with Podman, on three machines in network namespaces.

The base image comes from mmdebstrap, so no registry is needed. Only the build has a network, for its packages.
"""

import os
import re
import shlex
import subprocess
import sys

import pytest

from raftstore.system.programs import which
from raftstore.testing.devices import make_device
from raftstore.testing.waiting import wait_until
from tests.wireguard.documented import ROOT
from tests.wireguard.example_network import ExampleNetwork
from tests.wireguard.rig import sh

pytestmark = [pytest.mark.real_clock, pytest.mark.timeout(1_200)]

PAGE = (ROOT / "docs/run/containers.md").read_text()
BUILD, INIT, SECRETS, WITNESS, GATEWAY, BOOTSTRAP = re.findall(r"```sh\n(.*?)```", PAGE, re.DOTALL)
FUNCTION = re.search(r"raftstore\(\) \{.*?\n\}\n", INIT, re.DOTALL)[0]
NUMBERS = {"vpn-1": 1, "vpn-2": 2, "witness": 9}
ROUTER = "10.0.0.254"
PATIENCE_S = 120
MAKE_BASE = """
    release=$(. /etc/os-release && echo "$VERSION_CODENAME")
    mirror=$(apt-get indextargets --format '$(REPO_URI)' "Origin: Debian" "Codename: $release" | grep -m 1 ^http)
    base=${XDG_CACHE_HOME:-$HOME/.cache}/raftstore/base-$release.tar
    if [ ! -e "$base" ]; then
        mkdir -p "$(dirname "$base")"
        unshare --mount mmdebstrap --variant=minbase --dpkgopt=force-unsafe-io "$release" "$base.new.tar" "$mirror"
        mv "$base.new.tar" "$base"
    fi
    podman import --quiet "$base" localhost/base
"""


def bash(script, within=(), env=None):
    command = [*within, "bash", "-ec", script]
    return subprocess.run(command, cwd=ROOT, env=env, input="", text=True, capture_output=True)


def succeeded(done):
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def podman_environment(directory, more_storage=""):
    """Give Podman its own state."""
    directory.mkdir()
    engine = f'cgroup_manager = "cgroupfs"\nevents_logger = "none"\ntmp_dir = "{directory}/tmp"\nlock_type = "file"\n'
    (directory / "containers.conf").write_text(f"[engine]\n{engine}")
    places = f'graphroot = "{directory}/root"\nrunroot = "{directory}/run"\n'
    (directory / "storage.conf").write_text(f'[storage]\ndriver = "overlay"\n{places}[storage.options]\n{more_storage}')
    files = {"CONTAINERS_CONF": "containers.conf", "CONTAINERS_STORAGE_CONF": "storage.conf"}
    return os.environ | {name: str(directory / file) for name, file in files.items()}


@pytest.fixture(scope="module")
def images(tmp_path_factory):
    """Build the image, and return the store that has it."""
    if missing := [program for program in ("podman", "mmdebstrap", "jq") if which(program) is None]:
        pytest.skip(f"not installed: {', '.join(missing)}")
    if os.geteuid() != 0:
        pytest.skip("this needs root")
    directory = tmp_path_factory.mktemp("images")
    environment = podman_environment(directory / "podman")
    own_mounts = ["unshare", "--mount"]
    succeeded(bash(MAKE_BASE, own_mounts, environment))
    trial = bash("podman run --rm --network host localhost/base true", [*own_mounts, "--net"], environment)
    if trial.returncode:
        pytest.skip(f"Podman cannot run a container on this machine: {trial.stderr.strip()}")
    wheels = directory / "wheels"
    succeeded(bash(f"{shlex.quote(sys.executable)} -m pip wheel --quiet --wheel-dir {wheels} . hatchling"))
    offline = f"--volume {wheels}:/wheels:ro --build-arg PIP_NO_INDEX=1 --build-arg PIP_FIND_LINKS=/wheels"
    build = BUILD.splitlines()[-1].replace("build", f"build --network host --build-arg BASE=localhost/base {offline}")
    succeeded(bash(build, own_mounts, environment))
    return directory / "podman" / "root"


class Site(ExampleNetwork):
    """The machines of the guide, behind a router that forwards the VPN's port. Each has its own Podman."""

    def __init__(self, stack, directory, images):
        super().__init__(stack, directory, gateways=0)
        self.hosts = {name: self.machine(name, number) for name, number in NUMBERS.items()}
        self._prefixes = {}
        for name, host in self.hosts.items():
            environment = podman_environment(directory / name, f'additionalimagestores = ["{images}"]\n')
            variables = [f"{key}={value}" for key, value in environment.items() if key.startswith("CONTAINERS_")]
            self._prefixes[name] = [*host.enter, "env", *variables]
            sh(
                host,
                "cp -a /etc/containers /run; mount --bind /run/containers /etc/containers; mount -t tmpfs tmpfs /root",
            )
            stack.callback(self.attempt, name, "podman rm --all --force --time 0")
        forward = "type nat hook prerouting priority dstnat; ip daddr 203.0.113.1 udp dport 51820 dnat to 10.0.0.10;"
        self.router.run("nft", f"table ip nat {{ chain forward {{ {forward} }}; }}")

    def attempt(self, name, commands):
        cases = "".join(f'10.0.0.{NUMBERS[to]}) {shlex.join(way)} "${{@:2}}";; ' for to, way in self._prefixes.items())
        return bash(f"ssh() {{ case $1 in {cases} esac; }}\n{FUNCTION}{commands}", self._prefixes[name])

    def type(self, name, commands):
        return succeeded(self.attempt(name, commands))

    def repeat(self, name, commands):
        """Type this until it succeeds."""
        try:
            wait_until(lambda: self.attempt(name, commands).returncode == 0, within_s=PATIENCE_S, poll_s=1)
        except Exception as problem:
            problem.add_note(self.attempt(name, f"{commands} 2>&1").stdout)
            for each in self.hosts:
                problem.add_note(self.attempt(each, "podman logs --tail 30 raftstore 2>&1").stdout)
            raise


@pytest.fixture
def site(stack, tmp_path, images):
    made = Site(stack, tmp_path, images)
    made.type("vpn-1", INIT + SECRETS)
    return made


def test_a_download_survives_the_kill_of_its_gateways_container(site):
    site.type("witness", WITNESS)
    for name in ("vpn-1", "vpn-2"):
        site.type(name, GATEWAY)
    bootstrap, add = BOOTSTRAP.splitlines()[1:]
    site.type("vpn-1", bootstrap)
    site.type("vpn-1", add)
    site.repeat("vpn-1", "raftstore wireguard move --to vpn-2")
    site.repeat("vpn-1", "podman exec raftstore raftstore status")
    for name in site.hosts:
        site.type(name, "podman healthcheck run raftstore")
    assert site.type("witness", "podman exec raftstore sh -c 'id -u; grep CapEff /proc/1/status'").split() == [
        "1000",
        "CapEff:",
        "0" * 16,
    ]

    configuration = site.type("vpn-1", "cat /root/gw/laptop.conf")
    make_device(site.client).connect(configuration)
    wait_until(lambda: "1 received" in sh(site.client, f"ping -c 1 -W 1 {ROUTER} || true"), within_s=PATIENCE_S)
    download = site.download(re.search("Address = ([0-9.]*)", configuration)[1], ROUTER)
    site.type("vpn-2", "podman kill raftstore")
    download.reader.settimeout(PATIENCE_S)
    download.go_on()
    assert "raftstore-vpn-2" in site.type("vpn-2", "ls /sys/fs/bpf"), "the gate has died with the container"

    site.type("vpn-2", f"podman rm --force raftstore\n{GATEWAY}")  # It finds its data in the volume.
    site.repeat("vpn-1", "raftstore status")
    site.type("vpn-1", "podman stop raftstore")
    assert site.type("vpn-1", "podman inspect --format '{{.State.ExitCode}}' raftstore") == "0\n"
    download.go_on()
