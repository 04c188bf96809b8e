"""The parts of a workload: sessions, their last known states, and the choice of the next operation.

Workers share the last known states, as clients of one application would through its database, so most
operations name a version that is right or nearly right, and the races are real.
"""

import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol

OPS_PER_SESSION = 150  # then a new session replaces it, so that creations and first owners are tested all the time
OPS_AFTER_END = 15  # operations on a session that has ended, to see that it stays ended
LIVE = ("ATTACHED", "RECOVERING")
STALE_SHARE = 0.12  # the share of operations that name a wrong version on purpose


class Invocation(NamedTuple):
    """An operation that a worker invokes. `args` are the arguments as the history shows them."""

    f: str
    key: str
    args: dict[str, Any]


class Completion(NamedTuple):
    """How an operation ended: `type` is ok, fail or info. The other fields are those of the history."""

    type: str
    value: Any
    error: str | None = None
    more: Mapping[str, Any] = {}


class Caller(Protocol):
    """Sends the operations of one worker to any of the nodes."""

    async def call(self, node: str, op: Invocation) -> Completion: ...

    async def close(self) -> None: ...


class Book:
    """The sessions that workers use now, and the newest state that any worker has seen of each.

    There are always `size` of them. After `ops_per_session` operations, a session is replaced by a new one.
    """

    def __init__(self, size: int, ops_per_session: int = OPS_PER_SESSION, prefix: str = "s") -> None:
        self._prefix = prefix
        self._ops_max = ops_per_session
        self._made = 0
        self.seen: dict[str, dict[str, Any]] = {}
        self._asked: dict[str, int] = {}
        self.keys: list[str] = []
        self.all_keys: list[str] = []
        for _ in range(size):
            self._add()

    def _add(self) -> None:
        key = f"{self._prefix}{self._made}"
        self._made += 1
        self.keys.append(key)
        self.all_keys.append(key)

    def learn(self, session: Any) -> None:
        """Remember what a node answered about a session, unless a newer state is known."""
        if not isinstance(session, Mapping):
            return
        key = session["session_id"]
        known = self.seen.get(key)
        if known is None or known["state_version"] < session["state_version"]:
            self.seen[key] = dict(session)

    def count(self, key: str) -> None:
        """Count an operation on the session. Replace a session that has ended, or that has reached its limit."""
        self._asked[key] = self._asked.get(key, 0) + 1
        known = self.seen.get(key)
        is_over = known is not None and known["state"] == "TERMINATED" and self._asked[key] > OPS_AFTER_END
        if key in self.keys and (is_over or self._asked[key] >= self._ops_max):
            self.keys.remove(key)
            self._add()

    def owned_by(self, node: str) -> list[str]:
        return [key for key in self.keys if self.seen.get(key, {}).get("owner") == node]


@dataclass(frozen=True)
class Workload:
    """The mix of operations that workers send.

    The tables give the weight of each operation, depending on the chosen session.
    """

    name: str
    here: Mapping[str, float]  # on a session that the worker's node owns
    elsewhere: Mapping[str, float]  # on a session of another node
    frozen_here: Mapping[str, float] | None = None  # like `here`, on a session that is frozen or has ended
    unknown: Mapping[str, float] = field(default_factory=lambda: {"create": 1})  # on one that no worker has seen yet
    at_home_share: float = 0.0  # the share of operations that must be on a session of the worker's own node
    sessions: int = 8  # at any one time
    ops_per_session: int = OPS_PER_SESSION  # then a new session replaces it
    probes_every_s: float = 0.05  # how often each node is asked whether it owns a session; 0 means never
    packets_per_s: float = 0.0  # to each node for each session; above 0, the nodes run with a gateway

    def next_op(self, rng: random.Random, node: str, nodes: Sequence[str], book: Book) -> Invocation:
        """Choose the next operation for a worker at `node`."""
        mine = book.owned_by(node)
        key = rng.choice(mine if mine and rng.random() < self.at_home_share else book.keys)
        known = book.seen.get(key)
        if known is None:
            choices = self.unknown
        elif known["owner"] != node:
            choices = self.elsewhere
        else:
            choices = self.here if self.frozen_here is None or known["state"] in LIVE else self.frozen_here
        f = rng.choices(list(choices), weights=list(choices.values()))[0]
        return op_of(f, key, known or {}, rng, node, nodes)


def fresh_binding(rng: random.Random, node: str) -> str:
    """Return a unique transport id."""
    return f"t-{node}-{rng.getrandbits(48):012x}"


def version_of(known: Mapping[str, Any], rng: random.Random) -> int:
    """Choose the version that an operation names. Usually it is the last one seen."""
    version = int(known["state_version"])
    if rng.random() < STALE_SHARE:
        version += rng.choice((-1, -1, 1))
    return max(1, version)


def op_of(
    f: str, key: str, known: Mapping[str, Any], rng: random.Random, node: str, nodes: Sequence[str]
) -> Invocation:
    """Build an operation of kind `f` on a session, with suitable arguments."""
    others = [other for other in nodes if other != node] or [node]
    args: dict[str, Any] = {"expected_version": version_of(known, rng)} if known else {}
    match f:
        case "create":
            return Invocation(f, key, {"binding": fresh_binding(rng, node) if rng.random() < 0.7 else None})
        case "get" | "get-local":
            return Invocation(f, key, {})
        case "reattach":
            args["binding"] = fresh_binding(rng, node)
        case "failover" | "resume":
            args["binding"] = fresh_binding(rng, node) if rng.random() < 0.8 else None
        case "renew":
            args["ttl_ms"] = rng.choice((3_000, 30_000, 60_000))
        case "migrate":
            args["to"] = rng.choice(others)
        case "terminate":
            args["operator"] = known.get("owner") != node
    return Invocation(f, key, args)
