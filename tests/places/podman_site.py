"""Three machines in network namespaces, each with its own Podman, on which a test types the manual's commands.

The base image comes from mmdebstrap, so no registry is needed. Only the build has a network, for its packages.
"""

import contextlib
import re
import shlex
import subprocess
import sys
from pathlib import Path

from raftstore.testing.waiting import wait_until
from tests.places import base_image
from tests.wireguard.documented import ROOT
from tests.wireguard.example_network import ExampleNetwork
from tests.wireguard.rig import sh

NUMBERS = {"vpn-1": 1, "vpn-2": 2, "witness": 9}
PATIENCE_S = 120
# A starting gateway takes its lease before it opens its API. Meanwhile `status` shows it as the others see it, and may
# exit with 0. So each node must also answer for itself.
IS_HEALTHY = """
    raftstore status # If this never succeeds, the table is easier to read.
    answers=$(raftstore status -o json)
    ! grep '"unanswered"' <<<"$answers"
"""
# Podman's own limits may be above this machine's hard limits, so the containers ask for less.
SETTINGS = """
[containers]
default_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "none"
lock_type = "file"
tmp_dir = "/var/lib/containers/tmp"
[network]
network_config_dir = "{directory}/networks"
"""
MAKE_DEBIAN = """
    base=${XDG_CACHE_HOME:-$HOME/.cache}/raftstore/base-$release-$packages.tar
    if [ ! -e "$base" ]; then
        mkdir -p "$(dirname "$base")"
        mmdebstrap --variant=minbase --dpkgopt=force-unsafe-io --include="$packages" "$release" "$base.$$.tar" "$mirror"
        mv "$base.$$.tar" "$base"
    fi
    cp "$base" "$archive"
"""
# Podman keeps a cache there, wherever its storage is, and these tests add its runtime state.
OWN_STATE = "mkdir -p /var/lib/containers; mount -t tmpfs tmpfs /var/lib/containers"
OWN_DIRECTORIES = """
    mkdir /run/upper /run/work
    mount -t overlay -o lowerdir=/etc,upperdir=/run/upper,workdir=/run/work overlay /etc
    rm -rf /etc/raftstore; sed -i /^raftstore:/d /etc/passwd /etc/shadow /etc/group /etc/gshadow
    for directory in /root /var/lib /var/log /var/tmp /usr/local/bin /etc/systemd/system /etc/wireguard; do
        mount -t tmpfs -o mode=755 tmpfs $directory
    done
    chmod 700 /root
"""
# As with systemd, starting an active service does nothing, and neither does stopping an inactive one.
SYSTEMCTL = """#!/bin/sh -e
[ "$1" != daemon-reload ] || exit 0
for service; do :; done
if [ "$service" = wg-quick@wg0 ]; then
    up='wg-quick up wg0' down='wg-quick down wg0'
else
    unit=/etc/systemd/system/$service.service
    up=$(sed -n s/^ExecStart=//p "$unit")
    down=$(sed -n s/^ExecStop=//p "$unit")
fi
mkdir -p /run/active /etc/systemd/system/enabled
active=/run/active/$service enabled=/etc/systemd/system/enabled/$service
start() { [ -e "$active" ] || { $up >/dev/null; touch "$active"; }; }
stop() { [ ! -e "$active" ] || { $down >/dev/null; rm "$active"; }; }
case $* in
start*) start ;;
stop*) stop ;;
restart*) stop; start ;;
enable*--now*) touch "$enabled"; start ;;
enable*) touch "$enabled" ;;
disable*--now*) rm -f "$enabled"; stop ;;
*) exit 1 ;;
esac
"""
SCP = """#!/bin/sh -e
target=${2#root@}
ssh "${target%:*}" "cat > ${target#*:}$1" < "$1"
"""
# The first line is the command of podman-restart.service, which Debian enables.
BOOT = """
    podman start --all --filter restart-policy=always
    for service in $(ls /etc/systemd/system/enabled); do systemctl start $service; done
"""


def blocks(page, heading):
    """Return the shell blocks in this section of a page in docs/run."""
    [path] = ROOT.glob(f"docs/*/{page}")
    section = path.read_text().partition(f"# {heading}\n")[2].partition("\n##")[0]
    return re.findall(r"```sh\n(.*?)```", section, re.DOTALL)


BUILD, WITNESS, GATEWAY = blocks("containers.md", "Set up")
_, BUILD_IMAGE, INSTALL_COMMAND = BUILD.splitlines()


def bash(script, within):
    return subprocess.run([*within, "bash", "-ec", script], cwd=ROOT, input="", text=True, capture_output=True)


def succeeded(done):
    assert done.returncode == 0, f"{done.args[-1]}\n{done.stdout}{done.stderr}"
    return done.stdout


def own_podman(directory, more_storage=""):
    """Give Podman its own state, and return the variables that select it."""
    directory.mkdir()
    (directory / "containers.conf").write_text(SETTINGS.format(directory=directory))
    # With a runroot of more than 50 characters, Podman neither cleans up after a container nor restarts it.
    places = f'graphroot = "{directory}/root"\nrunroot = "/var/lib/containers/run"\n'
    (directory / "storage.conf").write_text(f'[storage]\ndriver = "overlay"\n{places}[storage.options]\n{more_storage}')
    return [f"CONTAINERS_CONF={directory}/containers.conf", f"CONTAINERS_STORAGE_CONF={directory}/storage.conf"]


@contextlib.contextmanager
def removing_cgroups():
    """Podman leaves the parents of its cgroups behind."""

    def parents():
        patterns = (f"{hierarchy}{name}" for hierarchy in ("", "*/") for name in ("libpod_parent", "libpod_parent/*/"))
        return {path for pattern in patterns for path in Path("/sys/fs/cgroup").glob(pattern) if path.is_dir()}

    def remove(path):
        with contextlib.suppress(OSError):  # A container's monitor outlives it for a moment.
            path.rmdir()
        return not path.exists()

    before = parents()
    try:
        yield
    finally:
        for path in sorted(parents() - before, reverse=True):
            wait_until(lambda path=path: remove(path), within_s=PATIENCE_S)


class Builder:
    """A Podman that has the base image. Its mounts end with each command."""

    def __init__(self, directory):
        self.store = directory / "podman" / "root"
        self._wheels = directory / "wheels"
        self._within = ["unshare", "--mount", "env", *own_podman(directory / "podman")]
        archive = directory / "base.tar"
        variables = f"release={base_image.RELEASE} packages={base_image.LIBRARIES} archive={archive}"
        self.type(variables + base_image.FIND_MIRROR + MAKE_DEBIAN)
        base_image.add_python(archive)
        self.type(f"podman import --quiet {base_image.SETTINGS} {archive} localhost/base; rm {archive}")

    def _attempt(self, script):
        return bash(f"{OWN_STATE}\n{script}", self._within)

    def type(self, script):
        return succeeded(self._attempt(script))

    def why_no_containers(self):
        trial = self._attempt("unshare --net podman run --rm --network host localhost/base true")
        return trial.stderr.strip() or "no message" if trial.returncode else None

    def build(self):
        offline = f"{self.fetch_wheels('. hatchling')} --build-arg PIP_NO_INDEX=1 --build-arg PIP_FIND_LINKS=/wheels"
        options = f"--layers=false --network host --build-arg BASE=localhost/base {offline}"
        self.type(BUILD_IMAGE.replace("build", f"build {options}"))

    def fetch_wheels(self, requirements):
        """Return the option with which a container finds their wheels in /wheels."""
        self.type(f"{shlex.quote(sys.executable)} -m pip wheel --quiet --wheel-dir {self._wheels} {requirements}")
        return f"--volume {self._wheels}:/wheels:ro"


class PodmanHosts(ExampleNetwork):
    """The machines of the guide after step 1 of containers.md, behind a router that forwards the VPN's port."""

    def __init__(self, stack, directory, images):
        super().__init__(stack, directory, gateways=0)
        self.hosts = {name: self.machine(name, number) for name, number in NUMBERS.items()}
        self._prefixes = {}
        for name, host in self.hosts.items():
            variables = own_podman(directory / name, f'additionalimagestores = ["{images}"]\n')
            # Like cron and SSH, this gives a command no terminal, and next to no environment.
            variables += ["HOME=/root", "PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"]
            self._prefixes[name] = [*host.enter, "env", "--ignore-environment", "--chdir=/root", *variables]
        cases = "".join(
            f'10.0.0.{NUMBERS[to]}) exec {shlex.join(way)} sh -c "$*";; ' for to, way in self._prefixes.items()
        )
        ssh = f"#!/bin/sh\nto=$1; shift; case $to in {cases} esac; exit 255\n"
        programs = {"ssh": ssh, "scp": SCP, "systemctl": SYSTEMCTL}
        for name, host in self.hosts.items():
            # The checkout may be below /root, which is about to be hidden.
            sh(host, f"cp -r {shlex.quote(str(ROOT / 'deploy'))} /run\n{OWN_DIRECTORIES}\ncd /run; {INSTALL_COMMAND}")
            for program, text in programs.items():
                host.run("install", "/dev/stdin", f"/usr/local/bin/{program}", text=text)
            stack.callback(self.attempt, name, "podman rm --all --force --time 0")
            stack.callback(self.attempt, name, "systemctl stop wg-quick@wg0")  # Its wireguard-go is a daemon.
        forward = "type nat hook prerouting priority dstnat; ip daddr 203.0.113.1 udp dport 51820 dnat to 10.0.0.10;"
        self.router.run("nft", f"table ip nat {{ chain forward {{ {forward} }}; }}")

    def attempt(self, name, commands):
        return bash(commands, self._prefixes[name])

    def type(self, name, commands):
        return succeeded(self.attempt(name, commands))

    def follow(self, *recipe):
        """Type each block on the machine that its first line names, and in the operator's directory if that has one."""
        for block in recipe:
            self.type(re.match("# on (.*)", block)[1], f"[ ! -d gw ] || cd gw\n{block}")

    def power_off(self, name):
        """Unlike a real machine, it keeps its kernel state."""
        sh(self.router, f"ip link set {name} nomaster")
        self.type(name, "podman stop --all --time 0; rm -rf /run/active")

    def boot(self, name):
        """Start what a boot would, and return the names of the running containers."""
        sh(self.router, f"ip link set {name} master eth0")
        self.type(name, BOOT)
        return self.type(name, "podman ps --format '{{.Names}}'").split()

    def repeat(self, name, commands):
        """Type this until it succeeds."""
        try:
            wait_until(lambda: self.attempt(name, commands).returncode == 0, within_s=PATIENCE_S, poll_s=1)
        except Exception as problem:
            problem.add_note(self.attempt(name, f"exec 2>&1; {commands}").stdout)
            for each in self.hosts:
                problem.add_note(self.attempt(each, "podman logs --tail 30 raftstore 2>&1").stdout)
            raise
