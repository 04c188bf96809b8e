"""`doctor` and a starting gateway name the AppArmor profile that denies a write. Here the denials are simulated."""

import errno
import os
from pathlib import Path

import pytest

from raftstore.gate import BpfDeniedError, Gate
from raftstore.system import apparmor, bpf
from raftstore.system.programs import CommandError
from raftstore.wireguard.kernel import state
from tests.doctor.rig import examined, problems

pytestmark = pytest.mark.real_clock

PROFILE = "containers-default-0.50.1"


@pytest.fixture
def label(tmp_path, monkeypatch):
    path = tmp_path / "current"
    path.write_text(f"{PROFILE} (enforce)\n")
    monkeypatch.setattr(apparmor, "LABELS", (tmp_path / "missing", path))
    return path


def deny(monkeypatch, owner, name, below):
    """Make a function fail for paths below a directory."""
    allowed = getattr(owner, name)

    def denying(path, *arguments, **options):
        if str(path).startswith(below):
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), str(path))
        return allowed(path, *arguments, **options)

    monkeypatch.setattr(owner, name, denying)


def names_the_profile(text):
    return PROFILE in text and "apparmor=unconfined" in text and "--no-gate" not in text


@pytest.mark.parametrize(("function", "below"), [("mkdir", "/sys/fs/bpf"), ("open", "/proc/sys/net")])
def test_doctor_tries_the_write(host, config, label, monkeypatch, function, below):
    assert problems(examined(host, config)) == []  # A profile that allows it is no problem.
    assert not [name for name in host.inside(lambda: os.listdir("/sys/fs/bpf")) if "raftstore" in name]
    deny(monkeypatch, os, function, below)
    [problem] = problems(examined(host, config))
    assert below in problem.detail and names_the_profile(problem.detail + problem.remedy)
    label.write_text("unconfined\n")
    [problem] = problems(examined(host, config))
    assert below in problem.detail and "apparmor" not in (problem.detail + problem.remedy).lower()


@pytest.mark.parametrize("text", ["unconfined\n", f"{PROFILE} (complain)\n", "system_u:system_r:container_t:s0\0"])
def test_only_an_enforced_profile_is_blamed(label, text):
    label.write_text(text)
    assert apparmor.confinement() is None


def test_a_sysctl_that_cannot_be_set_names_the_profile(host, label, monkeypatch):
    deny(monkeypatch, Path, "write_text", "/proc/sys/net")
    with pytest.raises(CommandError) as refusal:
        host.inside(lambda: state.ensure_setting("ipv4/conf/lo/proxy_arp", 1))
    assert names_the_profile(str(refusal.value))


@pytest.mark.parametrize("denied", ["pin", "lock"])
def test_a_gate_that_cannot_be_opened_names_the_profile(host, label, monkeypatch, denied):
    def refuse(descriptor, path):
        raise BpfDeniedError("this process is not allowed to use BPF")

    if denied == "pin":
        monkeypatch.setattr(bpf, "pin", refuse)
    else:
        deny(monkeypatch, os, "mkdir", "/sys/fs/bpf")
    with pytest.raises(bpf.ConfinedError) as refusal:
        host.inside(lambda: Gate.open("confined"))
    assert names_the_profile(str(refusal.value))
