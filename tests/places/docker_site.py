"""Three machines in namespaces, each with its own Docker engine, on which a test types the manual's commands.

The engine comes from Debian 13, because Debian 12's cannot run a gateway. It is unpacked, and never installed. The base
image holds every package that the build asks for, so no engine needs a network beyond its LAN.
"""

import contextlib
import hashlib
import os
import re
import shlex
import sys
from pathlib import Path

from raftstore.testing.child import ChildProcess
from raftstore.testing.waiting import wait_until
from tests.places import base_image
from tests.places.podman_site import NUMBERS, OWN_DIRECTORIES, PATIENCE_S, bash, succeeded
from tests.wireguard.documented import ROOT
from tests.wireguard.example_network import ExampleNetwork
from tests.wireguard.rig import sh

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "raftstore")
CGROUPS = Path("/sys/fs/cgroup")
CHECKOUT = "/run/checkout"  # as the machines see it
# These run on Debian 12 too. Debian 13's runc does not, so that is the machine's own.
FETCH_ENGINE = """
    mmdebstrap --variant=extract --include=docker.io,docker-cli,docker-compose,docker-buildx trixie root "$mirror"
    mkdir made
    mv root/usr/sbin/{dockerd,docker-proxy} root/usr/bin/{docker,containerd,containerd-shim-runc-v2} made
    mv root/usr/libexec/docker/cli-plugins made
"""
MAKE_BASE = r"""
    mmdebstrap --variant=minbase --dpkgopt=force-unsafe-io --format=tar --include="$libraries" \
        --customize-hook="chroot \$1 apt-get install -qy --download-only --no-install-recommends $packages" \
        --customize-hook='mkdir $1/debs; mv $1/var/cache/apt/archives/*.deb $1/debs' \
        --customize-hook='cd $1/debs; for deb in *%*; do mv $deb $(echo $deb | tr % -); done' \
        --customize-hook='cd $1/debs; dpkg-scanpackages . >Packages' \
        --customize-hook='echo "deb [trusted=yes] file:/debs ./" >$1/etc/apt/sources.list' \
        --customize-hook='printf "[global]\nno-index = 1\nfind-links = /wheels\n" >$1/etc/pip.conf' \
        "$release" made "$mirror"
"""
# With the real /sys, an engine would see the real machine's interfaces, and load an AppArmor profile.
OWN_SYS = """
    mkdir /run/cgroup; mount --rbind /sys/fs/cgroup /run/cgroup
    mount -t sysfs -o ro sysfs /sys; mount --move /run/cgroup /sys/fs/cgroup; mount -t bpf bpf /sys/fs/bpf
"""
SET_UP = """
    for directory in /opt /srv; do mount -t tmpfs -o mode=755 tmpfs $directory; done
    rm -rf /etc/docker /etc/containerd
    mkdir /root/.docker
    ln -s /run/engine/cli-plugins /root/.docker/
    ln -s /run/engine/docker* /run/engine/containerd* /usr/local/bin/
    ln -s /bin/false /usr/local/bin/modprobe
"""
# The shell is the init of a PID namespace, so every container ends with it. Only the network's sysctls are its own.
ENGINE = """
    for part in fs kernel vm; do mount --bind -o ro /proc/sys/$part /proc/sys/$part; done
    dockerd --cgroup-parent /{cgroup} --exec-opt native.cgroupdriver=cgroupfs >/var/log/docker.log 2>&1 &
    wait
"""
SYSTEMCTL = """#!/bin/sh -e
case $* in
"enable --now wg-quick@wg0") wg-quick up wg0 ;;
"disable --now wg-quick@wg0") wg-quick down wg0 ;;
"enable --now "*)
    systemd-analyze verify "$3.service"
    sed -n s/^ExecStart=//p "/etc/systemd/system/$3.service" | sh -e
    ;;
*) exit 1 ;;
esac
"""
SCP = """#!/bin/sh -e
ssh "${2%:*}" "install -m $(stat --format %a "$1") /dev/stdin ${2#*:}" < "$1"
"""


def cached(name, script):
    """Return the file or directory `made` of this script, which runs only once for each Debian release."""
    key = hashlib.sha256((script + Path("/etc/os-release").read_text()).encode()).hexdigest()
    path = CACHE / f"{name}-{key[:12]}"
    if not path.exists():
        CACHE.mkdir(parents=True, exist_ok=True)
        work = f"work=$(mktemp -d -p {shlex.quote(str(CACHE))}); trap 'rm -rf --one-file-system \"$work\"' EXIT"
        keep = f"mv -T made ../{path.name}"
        succeeded(bash("\n".join([work, 'cd "$work"', base_image.FIND_MIRROR, script, keep]), ["unshare", "--mount"]))
    return path


def make_base(directory):
    """Return a tar file that stands in for Python's image, with the packages and the wheels for the build."""
    lists = re.findall(r"--no-install-recommends[\s\\]+([^\\\n]+)", base_image.CONTAINERFILE)
    variables = f"release={base_image.RELEASE} libraries={base_image.LIBRARIES} packages='{' '.join(lists)}'"
    without_wheels = cached("docker-base", variables + MAKE_BASE)
    script = f"""
        {shlex.quote(sys.executable)} -m pip wheel --quiet --wheel-dir {directory}/wheels . hatchling
        cd {directory}; rm wheels/raftstore-*
        cp {shlex.quote(str(without_wheels))} base.tar; tar --append --file base.tar wheels
    """
    succeeded(bash(script, []))
    base_image.add_python(directory / "base.tar")
    return directory / "base.tar"


@contextlib.contextmanager
def own_cgroup():
    """Yield the name of a parent for the containers' cgroups, in each hierarchy. Afterwards remove them all."""
    name = f"raftstore-docker-{os.getpid()}"

    def remove():
        tops = [*CGROUPS.glob(name), *CGROUPS.glob(f"*/{name}")]
        for top in tops:
            for path, _, _ in os.walk(top, topdown=False):
                with contextlib.suppress(OSError):  # Its processes are still dying.
                    Path(path).rmdir()
        return not tops

    try:
        yield name
    finally:
        wait_until(remove, within_s=PATIENCE_S, poll_s=0.1)


class DockerHosts(ExampleNetwork):
    """The machines of the guide with Docker installed, behind a router that forwards the VPN's port."""

    def __init__(self, stack, directory):
        cgroup = stack.enter_context(own_cgroup())
        super().__init__(stack, directory, gateways=0)
        self.hosts = {name: self.machine(name, number) for name, number in NUMBERS.items()}
        # Like cron and SSH, this gives a command no terminal, and next to no environment.
        variables = ["HOME=/root", "PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"]
        self._prefixes = {
            name: [*host.enter, "env", "--ignore-environment", "--chdir=/root", *variables]
            for name, host in self.hosts.items()
        }
        cases = "".join(
            f'10.0.0.{NUMBERS[to]}) exec {shlex.join(way)} sh -c "$*";; ' for to, way in self._prefixes.items()
        )
        ssh = f"#!/bin/sh\nto=$1; shift; case $to in {cases} esac; exit 255\n"
        # These may be below /root, which is about to be hidden.
        shared = {CHECKOUT: ROOT, "/run/engine": cached("docker-engine", FETCH_ENGINE), "/run/shared": directory}
        self._engines = {}
        for name, host in self.hosts.items():
            for target, source in shared.items():
                sh(host, f"mkdir {target}; mount --bind {shlex.quote(str(source))} {target}")
            sh(host, f"mount -o remount,bind,ro {CHECKOUT}\n{OWN_SYS}{OWN_DIRECTORIES}{SET_UP}")
            for program, text in {"ssh": ssh, "scp": SCP, "systemctl": SYSTEMCTL}.items():
                host.run("install", "/dev/stdin", f"/usr/local/bin/{program}", text=text)
            init = ["unshare", "--pid", "--kill-child", "--mount-proc", "sh", "-ec", ENGINE.format(cgroup=cgroup)]
            self._engines[name] = ChildProcess([*self._prefixes[name], *init])
            host.processes.append(self._engines[name])
            stack.callback(self.attempt, name, "wg-quick down wg0")  # Its wireguard-go is a daemon.
        forward = "type nat hook prerouting priority dstnat; ip daddr 203.0.113.1 udp dport 51820 dnat to 10.0.0.10;"
        self.router.run("nft", f"table ip nat {{ chain forward {{ {forward} }}; }}")

    def why_no_engines(self):
        """Wait until each engine answers or has exited. Return the end of the log of one that has exited, or None."""
        for name, engine in self._engines.items():
            wait_until(
                lambda name=name, engine=engine: not engine.is_running or self.succeeds(name, "docker version"),
                within_s=PATIENCE_S,
                poll_s=1,
            )
            if not engine.is_running:
                return self.attempt(name, "tail -n 3 /var/log/docker.log").stdout or "no message"
        return None

    def attempt(self, name, commands):
        return bash(commands, self._prefixes[name])

    def succeeds(self, name, commands):
        return self.attempt(name, commands).returncode == 0

    def type(self, name, commands):
        return succeeded(self.attempt(name, commands))

    def follow(self, block, directory="/root"):
        """Type the block on each machine that its first line names."""
        for name in re.match("# on (.*)", block)[1].split(" and "):
            self.type(name, f"cd {directory}\n{block}")

    def repeat(self, name, commands):
        """Type this until it succeeds."""
        try:
            wait_until(lambda: self.succeeds(name, commands), within_s=PATIENCE_S, poll_s=1)
        except Exception as problem:
            problem.add_note(self.attempt(name, f"exec 2>&1; {commands}").stdout)
            for each in self.hosts:
                problem.add_note(self.attempt(each, "docker compose --project-name raftstore logs --tail 30").stdout)
            raise
