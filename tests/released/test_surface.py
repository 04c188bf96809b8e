"""What the user documents of the last release show still exists, unless the changelog announces its loss."""

import collections
import functools

import pytest

from tests.released.answers import answer_facts
from tests.released.changelog import names_of, unannounced
from tests.released.facts import as_line, losses
from tests.released.names import is_documented, name_facts, python_facts
from tests.released.trees import PRESENT, ROOT, plant

# For each kind of fact, the release has at least this many. With fewer, the test has lost sight of them.
FACTS_MIN = {
    "python": 2_000, "command": 1_000, "cluster.conf": 200, "route": 100, "package": 1, "extra": 1,
    "answer": 500, "output": 500, "audit event": 5, "audit field": 10, "metric": 100,
}  # fmt: skip


@functools.cache
def surface(tree, released):
    return name_facts(tree, released) | answer_facts(tree)


def silent_losses(offered, found, released):
    """Return the documented facts that are lost although the changelog does not say so."""
    counts = collections.Counter(fact[0] for fact in offered if is_documented(fact, released))
    scarce = {heading: counts[heading] for heading, least in FACTS_MIN.items() if counts[heading] < least}
    assert not scarce, f"too little of the release was seen: {scarce}"
    lost = {fact for fact in losses(offered, found) if is_documented(fact, released)}
    return unannounced(lost, (ROOT / "CHANGELOG.md").read_text())


def test_nothing_is_lost_silently(last_release):
    lost = silent_losses(surface(last_release, last_release), surface(PRESENT, last_release), last_release)
    lines = sorted(f"{as_line(fact)} (needs {', '.join(sorted(names_of(fact)))})" for fact in lost)
    assert not lost, "\n".join(["Restore these, or announce them as tests/released/changelog.py says:", *lines])


def test_a_comparison_of_nothing_fails(last_release):
    with pytest.raises(AssertionError, match="too little of the release was seen"):
        silent_losses(set(), set(), last_release)


def test_only_what_users_were_shown_is_pinned(last_release):
    offered = python_facts(last_release, last_release)
    pinned = {fact[1] for fact in offered if is_documented(fact, last_release)}
    assert {"raftstore.hook.GatedPlace", "raftstore.gate.Gate", "jepsen_like.check.GatewayCheck"} <= pinned
    assert "`raftstore.cli.boot`" in last_release.user_documents()  # It is a logger.
    assert ("python", "raftstore.gate.OPEN_MAX_NS") in offered  # No page names it.
    assert not pinned & {"raftstore.cli.boot", "raftstore.hook.PAGE", "raftstore.gate.OPEN_MAX_NS"}


@pytest.mark.parametrize(
    ("name", "part", "is_pinned"),
    [
        ("Node", "owns", True),
        ("Node", "__aenter__", True),
        ("Node", "argument config", True),
        ("Node", "not_running", False),  # The reference excludes it.
        ("ClusterConfig", "load", True),
        ("ClusterConfig", "argument socket_dir", False),  # The reference prints no signature.
    ],
)
def test_only_the_shown_parts_of_a_class_are_pinned(name, part, is_pinned, last_release):
    fact = ("python", f"raftstore.{name}", part)
    assert fact in python_facts(last_release, last_release)
    assert is_documented(fact, last_release) == is_pinned


# Each has a text in the source, what replaces it, and the line that must report this.
BREAKS = [
    (
        "def failover_all(self, owner",
        "def failover_all(self, *, owner",
        "python: raftstore.client.Client > failover_all > argument owner > is at position 1",
    ),
    ('"--drain", is_flag', '"--empty", "drain", is_flag', "command: raftstore > run > --drain"),
    ('"/v1/failover"', '"/v1/takeover"', "route: POST /v1/failover"),
    ("backlog_events_max", "backlog_max", "cluster.conf: audit.backlog_events_max"),
    ('"raftstore_term"', '"raftstore_raft_term"', "metric: raftstore_term"),
    (
        "**result._asdict()}",
        '**{key: value for key, value in result._asdict().items() if key != "public_key"}}',
        "output: raftstore wireguard add > as `wireguard add alice --config gateways.conf` > public_key",
    ),
    (
        "DEGRADED = 6",
        "DEGRADED = 7",
        "output: raftstore status > as `status`, when one node of three is dead > exits with 6",
    ),
]


def test_planted_breaks_are_reported(last_release, tmp_path):
    broken = plant({old: new for old, new, _ in BREAKS}, tmp_path)
    lost = silent_losses(surface(last_release, last_release), surface(broken, last_release), last_release)
    assert set(map(as_line, lost)) >= {line for _, _, line in BREAKS}
