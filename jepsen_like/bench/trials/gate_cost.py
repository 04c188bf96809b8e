"""Measures the gate's per-packet cost, in CPU time of the thread that sends it.

Datagrams are sent through veth links that differ only in their filter. Throughput through a whole tunnel would not
work, because it varies by far more than the gate costs. The links alternate in many short turns, so that a slow period
affects all of them.
"""

import contextlib
import socket
import statistics
import time
from collections.abc import Mapping
from pathlib import Path

from jepsen_like.bench.caller_process import BenchFailed
from raftstore.gate import FOR_GOOD, Gate
from raftstore.testing.namespace import Namespace
from raftstore.testing.network import PORT

CABLES = ("ungated", "tunnel", "port")
DATAGRAM = bytes(1_400)
DATAGRAMS_PER_TURN = 1_000


def gate_cost(turns: int) -> dict[str, float]:
    """Return the nanoseconds of a send without a gate, and what each filter adds. Both are medians of the turns."""
    with contextlib.ExitStack() as stack:
        host = Namespace()
        stack.callback(host.kill)
        senders = {name: stack.enter_context(_sender(host, number, name)) for number, name in enumerate(CABLES)}
        gate = Gate.open("bench", bpffs=f"/proc/{host.pid}/root/sys/fs/bpf")
        host.inside(lambda: gate.attach_tunnel("tunnel"))
        host.inside(lambda: gate.attach_port("port", PORT))
        gate.open_until(FOR_GOOD)
        rounds = [_take_turns(senders, first=number) for number in range(turns)]
        _check_all_have_passed(host, turns * DATAGRAMS_PER_TURN)
    added = {f"{name}_ns": statistics.median(each[name] - each["ungated"] for each in rounds) for name in CABLES[1:]}
    return {"ungated_ns": statistics.median(each["ungated"] for each in rounds), **added}


def _sender(host: Namespace, number: int, cable: str) -> socket.socket:
    """Return a socket that sends into a new link. The far end drops the datagrams, which match no address."""
    own, far = f"10.0.{number}.1", f"10.0.{number}.2"
    host.ip(
        f"link add {cable} up type veth peer name {cable}-far",
        f"link set {cable}-far up",
        f"address add {own}/24 dev {cable}",
        f"neighbour add {far} lladdr 02:00:00:00:00:02 dev {cable}",
    )
    sender = host.inside(lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
    sender.bind((own, PORT))
    sender.connect((far, PORT))
    return sender


def _take_turns(senders: Mapping[str, socket.socket], first: int) -> dict[str, float]:
    """Return the nanoseconds of one send through each link."""
    spent = {}
    for place in range(first, first + len(CABLES)):
        cable = CABLES[place % len(CABLES)]
        send = senders[cable].send
        begun_ns = time.thread_time_ns()
        for _ in range(DATAGRAMS_PER_TURN):
            send(DATAGRAM)
        spent[cable] = (time.thread_time_ns() - begun_ns) / DATAGRAMS_PER_TURN
    return spent


def _check_all_have_passed(host: Namespace, sent: int) -> None:
    """A dropped packet costs less, and its sender is not notified."""
    lines = Path(f"/proc/{host.pid}/net/dev").read_text().splitlines()
    counters = {name.strip(): numbers.split() for name, _, numbers in (line.partition(":") for line in lines)}
    for cable in CABLES:
        if (arrived := int(counters[f"{cable}-far"][1])) < sent:
            raise BenchFailed(f"only {arrived} of {sent} datagrams passed through the link `{cable}`")
