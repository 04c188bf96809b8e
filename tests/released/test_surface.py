"""Everything that a release offered to programs still exists."""

import functools

import pytest

from tests.released.accepted import ACCEPTED, accepted_losses
from tests.released.answers import answer_facts
from tests.released.facts import losses
from tests.released.names import name_facts, python_facts
from tests.released.releases import LOGGERS_ARE_MODULES, RELEASES, ROLLING
from tests.released.trees import PRESENT, plant

HEADINGS = {
    *("python", "command", "cluster.conf", "route", "package", "extra"),
    *("answer", "output", "audit event", "audit field", "metric"),
}


@functools.cache
def surface(tree, released):
    return name_facts(tree, released) | answer_facts(tree, released)


def check(lost, accepted):
    assert not lost - accepted, "\n".join(["These are gone or changed:", *sorted(lost - accepted)])
    assert not accepted - lost, "\n".join(["Remove these from accepted.py:", *sorted(accepted - lost)])


@pytest.mark.parametrize("release", RELEASES)
def test_nothing_is_lost(release, tree_of):
    released = tree_of(release)
    offered = surface(released, released)
    assert {fact[0] for fact in offered} == HEADINGS
    check(losses(offered, surface(PRESENT, released)), accepted_losses(release))


def test_the_name_of_a_logger_makes_no_module_public(tree_of):
    released = tree_of(RELEASES[-1])
    assert "`raftstore.cli.boot`" in released.documents()
    offered = python_facts(released, released)
    assert ("python", "raftstore.cli.boot") not in offered
    assert ("python", "raftstore.hook.PAGE") not in offered
    assert ("python", "raftstore.hook.GatedPlace") in offered  # The reference names it.


def test_an_earlier_release_keeps_the_modules_that_its_loggers_made_public(tree_of):
    released = tree_of([release for release in RELEASES if release.commit in LOGGERS_ARE_MODULES][-1])
    assert ("python", "raftstore.hook.PAGE") in python_facts(released, released)


def test_an_accepted_loss_that_no_longer_applies_fails():
    check({"route: GET /gone"}, accepted={"route: GET /gone"})
    with pytest.raises(AssertionError, match=r"Remove these from accepted.py:\s+route: GET /back"):
        check(set(), accepted={"route: GET /back"})
    assert set(ACCEPTED) <= {release.commit for release in RELEASES}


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
        "output: raftstore wireguard add alice --config gateways.conf -o json > public_key",
    ),
    (
        "DEGRADED = 6",
        "DEGRADED = 7",
        "output: raftstore status -o json, when one node of three is dead > exits with 6",
    ),
]


def test_planted_breaks_are_reported(tree_of, tmp_path):
    released = tree_of(ROLLING[0])
    broken = plant({old: new for old, new, _ in BREAKS}, tmp_path)
    assert losses(surface(released, released), surface(broken, released)) >= {line for _, _, line in BREAKS}
