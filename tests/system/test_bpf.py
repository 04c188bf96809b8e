"""The bpf() system call on machines unlike this one, with a mock kernel."""

import ctypes
import errno
import platform
import resource
import sys

import pytest

from raftstore.system import bpf

KIB_64 = 65_536
UNLIMITED = (resource.RLIM_INFINITY, resource.RLIM_INFINITY)
DESCRIPTOR = 1_000


class Kernel:
    """Denies each call unless locked memory is unlimited."""

    def __init__(self):
        self.release = "5.10.0-28-amd64"
        self.limits = (KIB_64, KIB_64)
        self.may_raise_hard_limit = True
        self.calls = 0

    def syscall(self, *_):
        self.calls += 1
        ctypes.set_errno(errno.EPERM)
        return DESCRIPTOR if self.limits == UNLIMITED else -1

    def setrlimit(self, kind, limits):
        assert kind == resource.RLIMIT_MEMLOCK
        if limits[1] != self.limits[1] and not self.may_raise_hard_limit:
            raise ValueError("not allowed to raise maximum limit")
        self.limits = limits


@pytest.fixture
def kernel(monkeypatch):
    made = Kernel()
    monkeypatch.setattr(bpf, "_LIBC", made)
    monkeypatch.setattr(platform, "machine", lambda: "aarch64")
    monkeypatch.setattr(platform, "release", lambda: made.release)
    monkeypatch.setattr(resource, "getrlimit", lambda kind: made.limits)
    monkeypatch.setattr(resource, "setrlimit", made.setrlimit)
    return made


def test_before_linux_5_11_the_locked_memory_limit_is_raised(kernel):
    assert bpf.create_map(16) == DESCRIPTOR


def test_a_limit_that_cannot_be_lifted_is_reported(kernel):
    kernel.limits, kernel.may_raise_hard_limit = (KIB_64, 2 * KIB_64), False
    with pytest.raises(bpf.BpfDeniedError, match=r"is not allowed to use BPF.*128 KiB.*ulimit -l"):
        bpf.create_map(16)


@pytest.mark.parametrize("release", ["5.11.0", "6.1.0-18-arm64", "unknown"])
def test_a_later_kernel_keeps_its_limit_and_is_not_blamed_for_it(kernel, release):
    kernel.release = release
    with pytest.raises(bpf.BpfDeniedError) as denial:
        bpf.create_map(16)
    assert kernel.limits == (KIB_64, KIB_64) and "ulimit" not in str(denial.value)


def test_a_32_bit_python_makes_no_system_call(kernel, monkeypatch):
    """The kernel's number for bpf() is a different call in such a process."""
    monkeypatch.setattr(sys, "maxsize", 2**31 - 1)
    with pytest.raises(bpf.GateError, match="64-bit Python"):
        bpf.create_map(16)
    assert kernel.calls == 0
