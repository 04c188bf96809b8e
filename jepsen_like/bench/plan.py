"""What the benchmark measures, and in which order.

The systems take turns, round after round (A B A B), and each starts with an empty directory, so a temporary slowdown of
the machine affects all of them.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

MANY = "transition-many"
LOGIN = "login"
ROAM = "roam"
OF_CLIENTS = (LOGIN, ROAM)  # Only hosts and some clients of etcd do these.
KINDS = {
    "transition": "version-checked transition of one's own session",
    MANY: "the same, but each caller goes through its share of very many sessions",
    LOGIN: "creation of a new session with 100 bytes of state",
    ROAM: "a client goes from node to node, which each read its session and take it over; the place is where it starts",
    "race": "the same, several callers on one session: one wins, the others are refused and re-read",
    "read": "linearizable read",
    "read-local": "read of the node's own copy",
    "owns": "may this node act for the session now",
    "mixed": "half transitions, four tenths linearizable reads, one tenth local reads",
}
PLACES = ("leader", "follower", "all")


@dataclass(frozen=True, slots=True)
class Case:
    """One measurement: what callers do, how many there are for each node, and at which nodes.

    `sessions` is the total across all callers. Each caller has at least one.
    """

    kind: str
    callers: int
    place: str
    sessions: int = 0

    def __post_init__(self) -> None:
        if self.kind not in KINDS or self.place not in PLACES or self.callers < 1:
            raise ValueError(f"no such case: {self}")

    @property
    def name(self) -> str:
        """The name of the case, such as "transition/256/all"."""
        return f"{self.kind}/{self.callers}/{self.place}"


@dataclass(frozen=True, slots=True)
class BenchPlan:
    """What a whole comparison measures."""

    peers: tuple[str, ...]
    cases: tuple[Case, ...]
    rounds: int
    seconds: float
    warm_up_seconds: float

    def turns(self) -> Iterator[tuple[int, str]]:
        """Yield (round, peer) for each turn."""
        for number in range(self.rounds):
            for peer in self.peers:
                yield number, peer

    @property
    def estimate_seconds(self) -> float:
        """How long the measurements take, excluding node startup."""
        return self.rounds * len(self.peers) * (len(self.cases) * self.seconds + self.warm_up_seconds)


def cases_of(concurrency: Sequence[int], *, few: bool = False, working_set: int = 0) -> tuple[Case, ...]:
    """Return the cases for these numbers of callers.

    One caller measures latency, on the leader and on a follower. More callers measure throughput, at one node and at
    all. Then come the other kinds of ops. With `few` there are only the main cases. The cases that leave many
    sessions behind come last, so that these do not slow the others down: logins, and then the `working_set`.
    """
    found: list[Case] = []
    for callers in concurrency:
        places = ("leader", "follower") if callers == 1 else (("all",) if few else ("leader", "all"))
        found += [Case("transition", callers, place) for place in places]
    middle = sorted(concurrency)[len(concurrency) // 2]
    found += [Case("read", 1, "leader"), Case("read", 1, "follower"), Case("owns", 1, "leader")]
    if not few:
        found += [Case(kind, middle, "all") for kind in ("read", "read-local", "race", "mixed")]
    for kind in (ROAM, LOGIN):
        found += [Case(kind, 1, "leader"), Case(kind, max(concurrency), "all")]
    if working_set:
        found.append(Case(MANY, max(concurrency), "all", working_set))
    return tuple(dict.fromkeys(found))
