"""`doctor` names what a container lacks. Here mounts, `setpriv` and seccomp remove those things."""

import ctypes
import errno
import json
import platform
import re
import struct
import subprocess
import sys
from dataclasses import replace

import pytest

from raftstore.doctor import Verdict, examine, kernel, rights
from raftstore.system.programs import CommandError, which
from tests.doctor.rig import examined, problems
from tests.wireguard.conftest import lone  # noqa: F401
from tests.wireguard.remote import Remote

pytestmark = pytest.mark.real_clock

READ_ONLY_SYSCTLS = "mount --bind /proc/sys /proc/sys; mount -o remount,bind,ro /proc/sys"


@pytest.mark.parametrize(
    ("lack", "detail", "remedy"),
    [
        (READ_ONLY_SYSCTLS, "/proc/sys/net is read-only", "net.ipv4.conf.all.arp_ignore=1"),
        ("mount -t tmpfs tmpfs /sys/fs/bpf", "is not a bpffs", "--volume /sys/fs/bpf:/sys/fs/bpf"),
        ("mount -o remount,bind,ro /sys/fs/bpf", "/sys/fs/bpf is read-only", "--volume /sys/fs/bpf:/sys/fs/bpf"),
    ],
    ids=["sysctls", "no bpffs", "read-only bpffs"],
)
def test_a_missing_mount_is_the_only_problem(host, config, lack, detail, remedy):
    host.run("sh", "-ec", lack)
    [problem] = problems(examined(host, config))
    assert detail in problem.detail and remedy in problem.remedy


@pytest.mark.parametrize("keys", [{}, {"address": "fd01::100", "tunnel_addresses": ("10.20.128.1",)}])
def test_the_suggested_sysctls_are_all_that_a_gateway_needs(lone, keys):  # noqa: F811
    gateway = lone.first
    gateway.sh(READ_ONLY_SYSCTLS)
    gateway.settings = replace(gateway.settings, **keys)

    def check():
        [found] = gateway.host.inside(lambda: list(rights.check_sysctls(gateway.settings)))
        return found

    with pytest.raises(CommandError, match="Read-only file system"):
        gateway.start()
    [command] = re.findall("`(sysctl .*)`", check().remedy)
    gateway.sh(f"mount -o remount,bind,rw /proc/sys; {command}; mount -o remount,bind,ro /proc/sys")
    assert check().verdict is Verdict.OK
    gateway.start()
    client = Remote(lone.net.near, dials=f"{'[fd01::100]' if keys else gateway.settings.address}:51820")
    client.come_to(gateway)
    client.talk_to(lone.net.inside)
    assert check().verdict is Verdict.OK


@pytest.mark.parametrize(
    "lack",
    ["mount -t tmpfs tmpfs /dev/net", "mount --bind /dev/net /dev/net; mount -o remount,bind,nodev /dev/net"],
    ids=["missing", "forbidden"],
)
def test_wireguard_go_needs_the_tun_device(host, lack, tmp_path, monkeypatch):
    if which("wireguard-go") is None:
        pytest.skip("wireguard-go must be installed")
    monkeypatch.setattr(kernel, "LOADED_MODULES", tmp_path)
    monkeypatch.setattr(kernel, "INSTALLED_MODULES", tmp_path)

    def check():
        [found] = host.inside(lambda: list(kernel.check_wireguard()))
        return found

    assert check().verdict is Verdict.OK
    host.run("sh", "-ec", lack)
    assert check().verdict is Verdict.WARNING and "--device /dev/net/tun" in check().remedy
    (tmp_path / platform.release()).mkdir()  # At this point the kernel is known to lack the module.
    assert check().verdict is Verdict.PROBLEM and "cannot open /dev/net/tun" in check().detail


@pytest.mark.parametrize(
    ("present", "options", "missing"),
    [
        ("+net_admin,+net_raw,+bpf", [], []),
        ("+net_admin,+net_raw,+sys_admin", [], []),
        ("+net_admin,+net_raw", ["--no-gate"], []),
        ("+chown", [], ["NET_ADMIN", "NET_RAW", "BPF"]),
    ],
)
def test_missing_capabilities_are_reported(host, config, present, options, missing):
    doctor = [sys.executable, "-m", "raftstore", "doctor", "--config", config.source, "--timeout", "60", "-o", "json"]
    command = [*host.enter, "setpriv", "--bounding-set", f"-all,{present}", *doctor, *options]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    remedies = " ".join(check["remedy"] for check in json.loads(done.stdout)["checks"] if check["name"] == "rights")
    assert re.findall(r"--cap-add (\w+)", remedies) == missing
    assert done.returncode == bool(missing), done.stdout


def test_a_low_health_port_needs_a_capability(host, config):
    def needs_it(port):
        needed = host.inside(lambda: rights.of_wireguard(replace(config.wireguard, health_port=port), has_gate=True))
        return rights.Capability.NET_BIND_SERVICE in needed

    assert [needs_it(port) for port in (0, 80, 8080)] == [False, True, False]


def forbid_bpf():
    """Give this thread, and those that it starts, a seccomp filter that denies the bpf system call."""
    number = {"x86_64": 321, "aarch64": 280}[platform.machine()]
    load_number, jump_if_equal, answer = 0x20, 0x15, 0x06
    deny, allow = 0x50000 | errno.EPERM, 0x7FFF0000
    lines = [(load_number, 0, 0, 0), (jump_if_equal, 0, 1, number), (answer, 0, 0, deny), (answer, 0, 0, allow)]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *line) for line in lines))
    set_seccomp, filter_mode = 22, 2
    program = struct.pack("HP", len(lines), ctypes.addressof(code))
    assert ctypes.CDLL(None).prctl(set_seccomp, ctypes.c_ulong(filter_mode), program) == 0


def test_a_seccomp_filter_that_denies_bpf_is_reported(host, config):
    [problem] = problems(host.inside(lambda: forbid_bpf() or examine(config, timeout_s=60)))
    assert "seccomp" in problem.detail and "--cap-add SYS_ADMIN" in problem.remedy
