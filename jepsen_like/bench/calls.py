"""The first table of the comparison: the calls that the README teaches, beside etcd doing the same job.

A row combines two cases of one peer: the most callers at all nodes for the rate and the CPU time, and a single caller
for the latency. The rows of other installations (`--beside`) follow the row of the same call.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from jepsen_like.bench.plan import LOGIN, ROAM


class Call(NamedTuple):
    """One row. `kind` is that of its cases."""

    job: str
    how: str
    peer: str
    kind: str = "transition"


ETCD = "etcd-wire"
LEASED = "etcd-lease"
REATTACH = Call("reattach", "embedded, the low-level call", "raftstore")
CALLS = (
    Call("login", "embedded", "raftstore-host", LOGIN),
    Call("login", "in a worker", "raftstore-worker", LOGIN),
    Call("login", "aetcd, under a lease", LEASED, LOGIN),
    Call("login", "etcd, bare messages: a Txn that creates a key if it is absent", ETCD, LOGIN),
    Call("save", "embedded", "raftstore-host-save"),
    Call("save", "in a worker", "raftstore-worker-save"),
    Call("save", "aetcd, under a lease", LEASED),
    Call("save", "etcd, bare messages: a Txn that compares a version and puts", ETCD),
    Call("roam", "embedded: get and reconnect at another node", "raftstore-host", ROAM),
    Call("roam", "in a worker", "raftstore-worker", ROAM),
    Call("roam", "aetcd, asking the previous owner through a watched key", "etcd-asking", ROAM),
    Call("roam", "aetcd, without stopping the previous owner", LEASED, ROAM),
    Call("roam", "etcd, bare messages: a linearizable read and that Txn at another member", ETCD, ROAM),
    Call("reconnect", "embedded, at the same node", "raftstore-host"),
    Call("reconnect", "in a worker, at the same node", "raftstore-worker"),
    REATTACH,
    Call("reattach", "over the HTTP API", "raftstore-http"),
)


def rows(summary: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Return a row for each call that was measured, as stored under `calls`. A figure that is missing is None."""
    entries = {(entry["peer"], entry["case"]): entry for entry in summary}
    callers = max((int(case.split("/")[1]) for _, case in entries if case.endswith("/all")), default=0)

    def under_load(peer: str, kind: str, name: str) -> float | None:
        found: float | None = entries.get((peer, f"{kind}/{callers}/all"), {}).get(name)
        return found

    reattach_us = under_load(REATTACH.peer, REATTACH.kind, "cpu_us_per_op")
    found = []
    for call, ours in _with_installations(peer for peer, _ in entries):
        rate = under_load(call.peer, call.kind, "per_second")
        cpu_us = under_load(call.peer, call.kind, "cpu_us_per_op")
        our_cpu_us = None if ours is None else under_load(ours, call.kind, "cpu_us_per_op")
        etcd_rate = under_load(ETCD, call.kind, "per_second")
        single = entries.get((call.peer, f"{call.kind}/1/leader"), {})
        both = (entries.get((call.peer, f"{call.kind}/{callers}/all"), {}), single)
        if any(both):
            found.append(
                {
                    **call._asdict(),
                    "callers_per_node": callers,
                    "per_second": rate,
                    "rate_to_etcd": rate / etcd_rate if rate and etcd_rate else None,
                    "cpu_us_per_op": cpu_us,
                    "cpu_to_reattach": cpu_us / reattach_us if cpu_us and reattach_us else None,
                    "ours_to_its_cpu": our_cpu_us / cpu_us if our_cpu_us and cpu_us else None,
                    "single_p50_us": single.get("p50_us"),
                    "unsuccessful": sum(entry["refused"] + entry["failures"] for entry in both if entry),
                }
            )
    return found


def _with_installations(peers: Iterable[str]) -> Iterator[tuple[Call, str | None]]:
    """Yield each call, and then the same call of each other installation, with the peer that it is compared to."""
    names = dict.fromkeys(peers)
    for call in CALLS:
        yield call, None
        for name in names:
            if name.startswith(f"{call.peer} ("):
                yield call._replace(how=call.how + name.removeprefix(call.peer), peer=name), call.peer
