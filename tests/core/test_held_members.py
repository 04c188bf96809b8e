"""Nodes that do not serve at their cluster's level, beside members of the previous release that do.

The levels OLD and NEW stand in for the real ones. tests/released has such a cluster with the released code.
"""

from functools import partial

import pytest

from jepsen_like.sim.releases import NEW, OLD, two_releases
from raftstore.core import lease, levels, membership
from raftstore.core.hand_over_messages import HandOverRequest, as_message
from raftstore.core.leadership import Leadership
from raftstore.core.peer_exchange import PROTOCOL
from raftstore.members import HOLD_VARIABLE, LEVEL_MIN
from tests.support.virtual_cluster import VirtualNode, World

pytestmark = pytest.mark.plain  # Compiled modules would ignore the patches of LEVEL_SERVED.

# The highest level that a node announces, and the lowest one at which it serves.
HELD, PREVIOUS, UPGRADED = (OLD, OLD), (NEW, OLD), (NEW, NEW)


class Member(VirtualNode):
    kind = HELD

    def install(self, kind):
        self.crash()
        self.kind = kind
        self.restart()

    def on_made(self):
        self.cor.levels[self.node_id] = (LEVEL_MIN, self.kind[0])

    def as_its_release(self, work, *arguments):
        for module in (lease, levels, membership):
            self.world.patch.setattr(module, "LEVEL_SERVED", self.kind[1])
        return work(*arguments)

    @property
    def refusal(self):
        return self.as_its_release(self.cor.why_refused)


class Mixed(World):
    """One node is held, one has the previous release and leads, and one is upgraded."""

    def __init__(self, seed, patch, held="vpn-1"):
        self.patch = patch
        super().__init__(seed)
        self.held = self.nodes[held]
        self.previous, self.upgraded = (node for node in self.nodes.values() if node is not self.held)
        self.start_all()
        self.wait_ready()
        self.previous.install(PREVIOUS)
        self.wait_ready()
        self.upgraded.install(UPGRADED)
        self.wait_until_served(self.held, self.previous)
        self.transfer_to(self.previous)
        self.run(1_000)

    def make_node(self, node_id):
        return Member(self, node_id)

    def at(self, when, node, callback, *arguments):
        return super().at(when, node, partial(node.as_its_release, callback) if node else callback, *arguments)

    def transfer_to(self, node):
        if self.leader != node.node_id:
            assert self.nodes[self.leader].cor.raft.transfer_leadership(node.node_id)
            assert self.run_until(lambda: self.leader == node.node_id)

    def wait_until_served(self, *nodes):
        leaders = [node.node_id for node in nodes]
        assert self.run_until(lambda: self.leader in leaders and not any(node.refusal for node in nodes))

    def levels(self):
        return {node.cor.journal.level for node in self.nodes.values() if node.core is not None}


@pytest.fixture
def mixed(monkeypatch):
    with two_releases():
        yield partial(Mixed, patch=monkeypatch)


def test_an_upgraded_node_names_the_held_member(mixed, caplog):
    world = mixed(1)
    detail = world.upgraded.refusal.detail
    assert f"held at level {OLD} by vpn-1; restart vpn-1" in detail and HOLD_VARIABLE in detail
    assert caplog.messages.count(detail) == 1
    assert not any(node.refusals for node in world.nodes.values())


@pytest.mark.parametrize("seed", range(4))
def test_an_upgraded_node_leaves_an_election_to_the_held_member(mixed, seed):
    world = mixed(seed)
    world.wait_equal()
    world.previous.crash()
    assert world.run_until(lambda: world.leader is not None)
    assert (world.leader, world.levels()) == (world.held.node_id, {OLD})
    world.run(10_000)
    assert world.held.refusal is None


def test_an_upgraded_node_passes_on_the_leadership_that_it_is_given(mixed):
    """A witness would otherwise ask it again and again, and nothing commits during a transfer."""
    world = mixed(2)
    world.transfer_to(world.upgraded)
    assert world.run_until(lambda: world.leader not in (None, world.upgraded.node_id), 1_000)
    world.wait_until_served(world.held, world.previous)
    assert (world.levels(), world.held.fenced_log) == ({OLD}, [])


def test_a_held_member_serves_again_if_only_the_upgraded_node_has_the_whole_log(mixed):
    world = mixed(3)
    world.cut([world.held.node_id], notice_ms=60_000)
    assert world.run_until(lambda: world.upgraded.cor.journal.last_index > world.held.cor.journal.last_index)
    world.previous.crash()
    world.heal()
    world.wait_until_served(world.held)
    assert world.levels() == {OLD}


def test_an_upgraded_leader_that_was_cut_off_still_votes_for_a_held_member(mixed, monkeypatch):
    """With a rise in its log that it cannot commit, it would refuse that member for good."""
    world = mixed(7)
    world.previous.crash()
    with monkeypatch.context() as patch:  # It also keeps the leadership if its only peer is a witness.
        patch.setattr(Leadership, "tick", lambda *_: None)
        world.wait_until_served(world.held)
        world.transfer_to(world.upgraded)
        world.run(1_000)
        world.cut([world.held.node_id])
        world.run(100)
    assert world.levels() == {OLD}
    world.heal()
    world.wait_until_served(world.held)


def test_upgraded_nodes_do_not_pass_the_lead_to_each_other(mixed):
    """The leases of their previous processes are still in the log."""
    world = mixed(7, held="vpn-3")  # It is the last that a leader tries.
    world.transfer_to(world.held)
    world.upgraded.install(PREVIOUS)
    world.wait_until_served(*world.nodes.values())
    for node in (world.previous, world.upgraded):
        node.install(UPGRADED)
    world.run(200)
    term = world.held.cor.raft.term
    world.transfer_to(world.previous)
    world.run(3_000)
    assert (world.leader, world.held.cor.raft.term) == (world.held.node_id, term + 2)


def test_all_nodes_serve_once_the_hold_is_lifted(mixed):
    world = mixed(4)
    world.held.install(PREVIOUS)
    world.wait_until_served(*world.nodes.values())
    assert world.levels() == {NEW}


def test_an_upgraded_leader_waits_for_no_held_member_that_is_gone(mixed):
    world = mixed(5)
    world.held.crash()
    world.previous.install(UPGRADED)
    world.wait_until_served(world.previous, world.upgraded)
    world.held.restart()
    assert any("install a release on vpn-1" in text for node in world.nodes.values() for text in node.refusals)


@pytest.mark.parametrize(
    ("request_", "response"),
    [
        (as_message(HandOverRequest("alice", number=7)), "declined"),
        (
            {"type": "hand_over", "number": 7, "session_id": b"alice", "token": b""}
            | dict.fromkeys(["nonce", "deadline_ms", "is_certain", "epoch"], 0),
            "hand_over_response",
        ),
    ],
    ids=["release", "hand_over"],
)
def test_a_request_for_a_session_is_declined_at_any_level(mixed, monkeypatch, request_, response):
    node, sent = mixed(6).upgraded, []
    monkeypatch.setattr(type(node.cor.journal), "level", LEVEL_MIN)
    monkeypatch.setattr(node, "send", lambda _, payload: sent.append(PROTOCOL.decode(payload)))
    node.cor.exchange.receive("vpn-1", PROTOCOL.encode(request_, NEW))
    node.cor.end_of_inputs()
    [answer] = sent
    assert (answer["type"], answer["number"]) == (response, 7)
    assert answer["reason"] and answer["detail"]  # Without either, the asker would believe that the session has moved.
