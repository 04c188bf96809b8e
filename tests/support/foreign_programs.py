"""Third-party BPF programs, for the devices of a test's own network namespace."""

import os
import socket

import pytest

from raftstore.system import bpf

ACCEPT, DROP = 0, 2
_BPF_PROG_ATTACH = 8


def need_tcx(host):
    if host.inside(lambda: bpf.query_tcx(socket.if_nametoindex("lo"), "ingress")) is None:
        pytest.skip("this kernel has no tcx")


def add_tcx_program(host, device, verdict=ACCEPT, *, is_first=True, directions=("ingress", "egress")):
    """Attach a program that gives each packet this verdict."""

    def attach():
        program = bpf.load_filter(bpf.assemble(f"mov r0 {verdict}\n exit"))
        flags = bpf._BPF_F_BEFORE if is_first else 0
        for direction in directions:
            bpf._bpf(_BPF_PROG_ATTACH, "=IIII", socket.if_nametoindex(device), program, bpf.TCX_HOOKS[direction], flags)
        os.close(program)

    need_tcx(host)
    host.inside(attach)


def add_tc_filter(host, device, verdict=ACCEPT, *, priority=1):
    """Add a `bpf` filter that gives each packet this verdict. It runs first within its priority."""
    host.run("tc", "qdisc", "replace", "dev", device, "clsact")
    for direction in ("ingress", "egress"):
        where = ("dev", device, direction, "prio", str(priority), "protocol", "all")
        host.run("tc", "filter", "add", *where, "bpf", "direct-action", "bytecode", f"1,6 0 0 {verdict}")
