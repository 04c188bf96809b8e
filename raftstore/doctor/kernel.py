"""Checks what a gateway needs of the system: programs, the kernel's WireGuard, and eBPF for the gate."""

from __future__ import annotations

import os
import platform
from collections.abc import Iterator, Sequence
from pathlib import Path

from raftstore import gate
from raftstore.doctor.report import AS_ROOT, Check, Verdict
from raftstore.system.programs import PACKAGES, which

LOADED_MODULES = Path("/sys/module")
INSTALLED_MODULES = Path("/lib/modules")
TUN = Path("/dev/net/tun")


def check_programs(programs: Sequence[str]) -> Iterator[Check]:
    """Check that these programs are installed."""
    missing = [program for program in programs if which(program) is None]
    for program in missing:
        yield Check(
            "programs", Verdict.PROBLEM, f"{program} is not installed", f"Run `apt install {PACKAGES[program]}`."
        )
    if not missing:
        yield Check("programs", Verdict.OK, f"{', '.join(programs)} are installed")


def check_wireguard() -> Iterator[Check]:
    """Check that a WireGuard device can be made. To try it would load the module, so this only looks for that."""
    linux = f"Linux {platform.release()}"
    if _has_module("wireguard"):
        yield Check("kernel", Verdict.OK, f"{linux} has WireGuard")
    elif which("wireguard-go") is not None and TUN.exists():
        yield Check("kernel", Verdict.OK, f"{linux} shows no WireGuard module, so the gateway uses wireguard-go")
    elif not (INSTALLED_MODULES / platform.release()).is_dir():
        detail = f"{linux} has not loaded WireGuard, and its list of modules is not here"
        remedy = f"In a container, run `modprobe wireguard` on the host. Otherwise install wireguard-go, with {TUN}."
        yield Check("kernel", Verdict.WARNING, detail, remedy)
    else:
        remedy = f"Use a kernel that has it, or run `apt install wireguard-go`, which needs {TUN}."
        yield Check("kernel", Verdict.PROBLEM, f"{linux} has no WireGuard", remedy)


def _has_module(name: str) -> bool:
    if (LOADED_MODULES / name).exists():
        return True
    lists = [INSTALLED_MODULES / platform.release() / file for file in ("modules.builtin", "modules.dep")]
    return any(f"/{name}.ko" in path.read_text(errors="replace") for path in lists if path.exists())


def check_ebpf() -> Iterator[Check]:
    """Check that the kernel accepts a gate."""
    try:
        gate.try_out()
    except gate.GateError as problem:
        if isinstance(problem, gate.BpfDeniedError) and os.geteuid() != 0:
            yield Check("eBPF", Verdict.UNCHECKED, "this user may not load eBPF programs", AS_ROOT)
        else:
            yield Check("eBPF", Verdict.PROBLEM, str(problem), "If that is impossible, run the node with --no-gate.")
    else:
        yield Check("eBPF", Verdict.OK, "the kernel accepts the gate's program, and a bpffs is mounted")
