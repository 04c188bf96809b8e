"""Checks a gateway's system requirements: programs, the kernel's WireGuard, and eBPF for the gate."""

import os
import platform
import secrets
from collections.abc import Iterator, Sequence
from pathlib import Path

from raftstore import gate
from raftstore.doctor import rights
from raftstore.doctor.report import AS_ROOT, Check, Verdict
from raftstore.system import bpf
from raftstore.system.programs import PACKAGES, which

LOADED_MODULES = Path("/sys/module")
INSTALLED_MODULES = Path("/lib/modules")
TUN = Path("/dev/net/tun")
BPFFS = "/sys/fs/bpf"

_WITHOUT_GATE = "If that is impossible, run the node with --no-gate."


def check_programs(programs: Sequence[str]) -> Iterator[Check]:
    """Check that these programs are installed."""
    missing = [program for program in programs if which(program) is None]
    for program in missing:
        yield Check(
            "programs", Verdict.PROBLEM, f"{program} is not installed", f"Run `apt install {PACKAGES[program]}`."
        )
    if not missing:
        yield Check("programs", Verdict.OK, f"{', '.join(programs)} are installed")


def check_fallback() -> Iterator[Check]:
    """Warn if this machine could not start the file of `wireguard export`, which would only show in an emergency."""
    if which("nft") is None:
        detail = "nft is not installed, so this machine could not start a plain server from `wireguard export`"
        yield Check("programs", Verdict.WARNING, detail, f"Run `apt install {PACKAGES['nft']}`.")


def check_wireguard() -> Iterator[Check]:
    """Check that a WireGuard device can be created. Trying would load the module, so this only looks for it."""
    linux = f"Linux {platform.release()}"
    if _has_module("wireguard"):
        yield Check("kernel", Verdict.OK, f"{linux} has WireGuard")
    elif which("wireguard-go") is not None:
        yield _check_tun(f"{linux} shows no WireGuard module")
    elif not _lists_modules():
        detail = f"{linux} has not loaded WireGuard, and its module list is not available"
        remedy = f"In a container, run `modprobe wireguard` on the host. Otherwise install wireguard-go, with {TUN}."
        yield Check("kernel", Verdict.WARNING, detail, remedy)
    else:
        remedy = f"Use a kernel that has it, or run `apt install wireguard-go`, which needs {TUN}."
        yield Check("kernel", Verdict.PROBLEM, f"{linux} has no WireGuard support", remedy)


def _check_tun(why_needed: str) -> Check:
    """Check that the TUN device can be opened.

    A container may have the file, and yet not be allowed to open it. Opening it creates no device.
    """
    try:
        os.close(os.open(TUN, os.O_RDWR))
    except OSError as problem:
        if isinstance(problem, PermissionError) and os.geteuid() != 0:
            return Check("kernel", Verdict.UNCHECKED, f"this user cannot open {TUN}", AS_ROOT)
        detail = f"{why_needed}, and wireguard-go cannot open {TUN} ({problem.strerror})"
        remedy = f"Run `modprobe wireguard` or `modprobe tun` on the host. For tun, give a container `--device {TUN}`."
        may_load_module = not _lists_modules()  # The host of a container may do that when the device is created.
        return Check("kernel", Verdict.WARNING if may_load_module else Verdict.PROBLEM, detail, remedy)
    return Check("kernel", Verdict.OK, f"{why_needed}, so the gateway uses wireguard-go")


def _lists_modules() -> bool:
    return (INSTALLED_MODULES / platform.release()).is_dir()


def _has_module(name: str) -> bool:
    if (LOADED_MODULES / name).exists():
        return True
    lists = [INSTALLED_MODULES / platform.release() / file for file in ("modules.builtin", "modules.dep")]
    return any(f"/{name}.ko" in path.read_text(errors="replace") for path in lists if path.exists())


def check_ebpf() -> Iterator[Check]:
    """Check that the kernel accepts a gate, and that it can be pinned."""
    yield _check_bpffs() or _check_program()


def check_pinning() -> Iterator[Check]:
    """Report a bpffs that denies writes. Only a write can show that, so this creates a directory and removes it."""
    if os.geteuid() != 0 or _check_bpffs():
        return  # `check_ebpf` reports those cases.
    trial = f"{BPFFS}/trial-of-raftstore-{secrets.token_hex(4)}"
    try:
        os.mkdir(trial)
    except PermissionError:
        yield rights.denied_write("eBPF", BPFFS)
    else:
        os.rmdir(trial)


def _check_bpffs() -> Check | None:
    remedy = f"In a container, share the host's with `--volume {BPFFS}:{BPFFS}`. {_WITHOUT_GATE}"
    try:
        bpf.check_bpffs(BPFFS)
    except gate.GateError as problem:
        return Check("eBPF", Verdict.PROBLEM, str(problem), remedy)
    if rights.is_read_only(BPFFS):
        detail = f"{BPFFS} is read-only, so the gate cannot be pinned; run `mount -o remount,rw {BPFFS}`"
        return Check("eBPF", Verdict.PROBLEM, detail, remedy)
    return None


def _check_program() -> Check:
    try:
        gate.try_out(BPFFS)
    except gate.BpfDeniedError as problem:
        if os.geteuid() != 0:
            return Check("eBPF", Verdict.UNCHECKED, "this user cannot load eBPF programs", AS_ROOT)
        if rights.may_seccomp_deny(rights.OF_GATE):
            detail = "this process cannot use BPF despite its capabilities, and it has a seccomp filter"
            remedy = "Allow the bpf system call in the filter, which some runtimes do with `--cap-add SYS_ADMIN`"
            return Check("eBPF", Verdict.PROBLEM, detail, f"{remedy}{bpf.locked_memory_advice()}. {_WITHOUT_GATE}")
        return Check("eBPF", Verdict.PROBLEM, str(problem), _WITHOUT_GATE)
    except gate.GateError as problem:
        return Check("eBPF", Verdict.PROBLEM, str(problem), _WITHOUT_GATE)
    return Check("eBPF", Verdict.OK, "the kernel accepts the gate's program, and a bpffs is mounted")
