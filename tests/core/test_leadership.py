"""Who leads a cluster with a virtual IP, in virtual time. The holder is the node that owns the virtual IP."""

from itertools import pairwise
from typing import NamedTuple

import pytest

from raftstore.config.tables import GATEWAY_TIMING, SHORT_LEASE_TIMING
from raftstore.core.leadership import (
    BACKOFF_MAX_NS,
    BACKOFF_MIN_NS,
    REST_NS,
    SETTLE_NS,
    Leadership,
    TransferBackoff,
)
from raftstore.core.proposals import Request
from raftstore.ownership.gateway_reports import GATEWAYS, Fitness, GatewayReport
from raftstore.protocol import ops
from raftstore.protocol.gateway_names import ADDRESS
from raftstore.raft.journal import DiskState
from tests.support.virtual_cluster import BINDING, MS, VirtualNode, World, asked, make_config, ready_world, requests_of

SETTLE_MS = SETTLE_NS // MS
REST_MS = REST_NS // MS
SHORT_MS = SHORT_LEASE_TIMING["short_lease_ms"]
LOGGED_MS = SHORT_LEASE_TIMING["lease_ttl_ms"]
TRANSFER_MS = 400  # a few ticks, and an election without a timeout
UNNOTICED_MS = 60_000  # A connection that drops its packets looks open for this long.


class Voters(NamedTuple):
    """Two gateways and a third voter. At first the standby leads."""

    world: World
    holder: VirtualNode
    standby: VirtualNode
    third: VirtualNode

    @property
    def term(self):
        return max(node.cor.raft.term for node in self.world.nodes.values() if node.core is not None)

    def is_led_by(self, node, within_ms):
        return self.world.run_until(lambda: self.world.leader == node.node_id, within_ms)

    def transfer_to(self, node):
        leader = self.world.nodes[self.world.leader]
        if leader is not node:
            assert leader.cor.raft.transfer_leadership(node.node_id)
            leader.cor.ask_step()
        assert self.is_led_by(node, TRANSFER_MS)

    def create(self, node, session_id):
        assert node.do(requests_of(self.world).create(session_id, BINDING, None, None, None)).reason is None

    def report(self, node, fitness):
        report = GatewayReport(
            GatewayReport.run_of(node.cor.incarnation), int(fitness is Fitness.HEALTHY), rank=fitness
        )
        changes = [(GATEWAYS + node.node_id, report.encode())]
        assert node.do(Request(ops.change_table, (node.cor.replica.machine.table.version, changes))).reason is None
        self.world.run(150)

    def cut_gateways_apart(self, notice_ms=UNNOTICED_MS):
        world = self.world
        world.cut_pairs.add(frozenset((self.holder.node_id, self.standby.node_id)))
        for node, peer in ((self.holder, self.standby), (self.standby, self.holder)):
            world.at(world.now + notice_ms * MS, None, node.lose_peer, peer.node_id, True)

    def holder_serves(self, for_ms):
        return not self.world.run_until(lambda: not self.holder.owns(ADDRESS), for_ms)

    def standby_may_take_over(self, within_ms):
        standby = self.standby.cor
        return self.world.run_until(
            lambda: self.holder.node_id in standby.replica.gone and standby.why_refused() is None, within_ms
        )


def make_site(seed=1, *, timing=SHORT_LEASE_TIMING, third="witness", session_id=ADDRESS):
    """The standby comes first in the cluster map, so a witness without a preference would choose it."""
    world = ready_world(seed, config=make_config(timing=dict(timing)), drift_ppm=200)
    standby, holder, other = world.nodes.values()
    site = Voters(world, holder, standby, other)
    world.run(200)
    site.transfer_to(standby)
    if third == "witness":
        now = standby.cor.journal.map
        assert asked(world, standby.node_id, now.with_member(now.member(other.node_id)._replace(role=third))) is None
    world.run(timing["lease_ttl_ms"] + world.rng.uniform(200, 1_700))  # until leases can end early again
    site.report(holder, Fitness.HEALTHY)
    site.report(standby, Fitness.HEALTHY)
    site.create(holder, session_id)
    world.run(200)
    return site


@pytest.mark.parametrize("timing", [SHORT_LEASE_TIMING, GATEWAY_TIMING], ids=["short lease", "logged lease"])
def test_the_leadership_follows_the_virtual_ip_and_no_lease_lapses(timing):
    site = make_site(timing=timing)
    term = site.term
    fences = site.standby.cor.owned.fences
    assert not site.is_led_by(site.holder, SETTLE_MS - 400)
    assert site.holder_serves(5_000)
    assert (site.world.leader, site.term) == (site.holder.node_id, term + 1)
    assert site.standby.cor.owned.fences == fences


def test_a_cluster_without_a_virtual_ip_keeps_its_leader():
    site = make_site(session_id="alice")
    assert not site.is_led_by(site.holder, 2 * SETTLE_MS)


def test_the_leadership_waits_while_clients_are_still_moving():
    site = make_site()
    site.create(site.standby, "alice")
    assert not site.is_led_by(site.holder, 3 * SETTLE_MS)
    assert site.standby.do(requests_of(site.world).terminate("alice", 1, "DONE", None)).reason is None
    assert not site.is_led_by(site.holder, SETTLE_MS - 200)
    assert site.is_led_by(site.holder, 200 + TRANSFER_MS)


def test_a_session_that_never_moves_only_delays_the_leadership():
    site = make_site()
    site.create(site.standby, "alice")
    assert site.is_led_by(site.holder, REST_MS + SETTLE_MS + TRANSFER_MS)


def test_a_draining_holder_does_not_get_the_leadership():
    site = make_site()
    assert site.holder.do(Request(ops.drain)).reason is None
    assert not site.is_led_by(site.holder, 2 * SETTLE_MS)


def test_no_transfer_starts_that_the_lease_could_not_outlast():
    site = make_site(timing=GATEWAY_TIMING)
    site.world.run(SETTLE_MS - 700)
    site.holder.cor.lease.withhold("its renewals are late")
    assert not site.world.run_until(lambda: site.standby.cor.raft.is_transferring, SETTLE_MS)


def test_an_operators_transfer_holds_for_a_while():
    site = make_site()
    assert site.is_led_by(site.holder, SETTLE_MS + TRANSFER_MS)
    site.world.run(200)
    site.transfer_to(site.standby)
    assert not site.is_led_by(site.holder, REST_MS - TRANSFER_MS)
    assert site.is_led_by(site.holder, 2 * TRANSFER_MS)


def test_a_holder_that_does_not_take_over_is_asked_less_and_less_often():
    site = make_site()
    site.holder.cor.raft._on_timeout_now = lambda *_: None
    raft = site.standby.cor.raft
    asked_at = []
    for _ in range(3):
        assert site.world.run_until(lambda: raft.is_transferring)
        asked_at.append(site.world.now)
        assert site.world.run_until(lambda: not raft.is_transferring)
    assert [round((b - a) / BACKOFF_MIN_NS) for a, b in pairwise(asked_at)] == [1, 2]
    assert site.holder.fenced_log == []


def test_the_backoff_has_a_limit_and_starts_over():
    backoff = TransferBackoff(0)
    for _ in range(10):
        now_ns = backoff.due_ns
        backoff.note_attempt(now_ns)
    assert backoff.due_ns - now_ns == BACKOFF_MAX_NS
    now_ns = backoff.due_ns + BACKOFF_MAX_NS
    backoff.note_attempt(now_ns)
    assert backoff.due_ns - now_ns == BACKOFF_MIN_NS


@pytest.mark.parametrize("third", ["witness", "gateway"])
@pytest.mark.parametrize("notice_ms", [0, UNNOTICED_MS])
@pytest.mark.parametrize("seed", range(3))
def test_a_leader_that_loses_a_live_holder_hands_over(seed, notice_ms, third):
    site = make_site(seed, third=third)
    term = site.term
    site.cut_gateways_apart(notice_ms)
    assert site.holder_serves(2 * LOGGED_MS)
    leader, transfers = (site.holder, 2) if third == "witness" else (site.third, 1)
    assert (site.world.leader, site.term) == (leader.node_id, term + transfers)


def test_the_witness_waits_for_a_holder_that_catches_up_slowly():
    site = make_site()
    term = site.term
    site.cut_gateways_apart()
    site.holder.sync_ms = 150
    assert site.holder_serves(2 * LOGGED_MS)
    assert (site.world.leader, site.term) == (site.holder.node_id, term + 2)


def test_a_holder_that_cannot_lead_renews_its_lease_through_the_witness():
    site = make_site()
    site.holder.disk.disk = DiskState.SHORT
    site.cut_gateways_apart()
    assert site.holder_serves(3 * LOGGED_MS)


def test_a_witness_of_an_earlier_release_causes_no_tight_loop():
    """Such a witness hands over to the first gateway that has caught up, which may be the one that has asked it."""
    site = make_site()
    leadership: Leadership = site.third.cor.leadership
    leadership._targets_for_witness = lambda cluster_map, *_: leadership._ready_owners(cluster_map)
    term = site.term
    site.cut_gateways_apart()
    site.world.run(2 * LOGGED_MS)
    assert 2 <= site.term - term <= 2 * (2 * LOGGED_MS) / (2 * SHORT_LEASE_TIMING["election_timeout_max_ms"])


@pytest.mark.parametrize("seed", range(4))
def test_a_dead_holder_causes_no_transfer(seed):
    site = make_site(seed)
    term = site.term
    site.world.cut([site.holder.node_id], notice_ms=UNNOTICED_MS)
    assert site.standby_may_take_over(SHORT_MS + 30)
    site.world.run(2_000)
    assert site.term == term


def test_a_witness_that_wins_the_election_does_not_wait_for_a_dead_holder():
    site = make_site()
    assert site.is_led_by(site.holder, SETTLE_MS + TRANSFER_MS)
    site.world.run(1_000)
    site.world.wait_equal()
    site.world.cut([site.holder.node_id], notice_ms=UNNOTICED_MS)
    site.standby.cor.raft._start_pre_vote = lambda now: None
    assert site.is_led_by(site.third, SHORT_MS)
    assert site.is_led_by(site.standby, 150)
    assert site.standby_may_take_over(SHORT_MS)


def test_the_witness_does_not_hand_back_to_a_holder_that_has_handed_over():
    site = make_site()
    assert site.is_led_by(site.holder, SETTLE_MS + TRANSFER_MS)
    site.world.run(200)
    site.transfer_to(site.third)
    assert site.is_led_by(site.standby, TRANSFER_MS)


def test_a_fitter_leader_neither_follows_nor_rescues_the_holder():
    site = make_site()
    term = site.term
    site.report(site.holder, Fitness.DOUBTFUL)
    site.world.run(2 * SETTLE_MS)
    site.cut_gateways_apart()
    assert site.standby_may_take_over(LOGGED_MS + 200)
    assert site.term == term


def test_a_drained_leader_rescues_even_an_unfit_holder():
    site = make_site()
    site.report(site.holder, Fitness.DOUBTFUL)
    assert site.standby.do(Request(ops.drain)).reason is None
    site.cut_gateways_apart()
    assert site.holder_serves(2 * LOGGED_MS)


@pytest.mark.parametrize("fails_after_ms", [0, 2 * LOGGED_MS])
def test_an_unfit_holder_yields_to_a_fitter_gateway_that_it_cannot_reach(fails_after_ms):
    site = make_site()
    assert site.is_led_by(site.holder, SETTLE_MS + TRANSFER_MS)
    site.world.run(SETTLE_MS)
    site.cut_gateways_apart()
    site.world.run(fails_after_ms)
    site.report(site.holder, Fitness.DOUBTFUL)
    assert site.standby_may_take_over(LOGGED_MS + 1_500)


def test_an_unfit_holder_keeps_serving_if_the_fitter_gateway_is_dead():
    site = make_site()
    assert site.is_led_by(site.holder, SETTLE_MS + TRANSFER_MS)
    site.standby.crash()
    site.report(site.holder, Fitness.DOUBTFUL)
    term = site.term
    assert site.holder_serves(25_000)
    assert (site.world.leader, site.term) == (site.holder.node_id, term + 4)  # to the witness and back, twice


def test_no_node_refuses_its_callers_while_the_leadership_follows():
    site = make_site()
    gateways = site.holder.cor, site.standby.cor
    callers = []

    def is_refused():
        if site.holder.cor.raft.leader_id is None and not callers:
            request = requests_of(site.world).create("alice", BINDING, None, None, None)
            callers.append(site.holder.submit(request))
        return any(core.why_refused() for core in gateways) or not site.third.cor.raft.has_quorum

    assert not site.world.run_until(is_refused, SETTLE_MS + TRANSFER_MS)
    assert site.world.leader == site.holder.node_id and site.holder.owns("alice")


def test_a_node_refuses_its_callers_soon_if_the_transfer_brings_no_leader():
    site = make_site()
    raft = site.holder.cor.raft
    assert site.world.run_until(lambda: raft.leader_id is None)
    site.world.cut([site.holder.node_id], notice_ms=UNNOTICED_MS)
    assert raft.has_quorum
    site.world.run(SHORT_LEASE_TIMING["election_timeout_min_ms"] + 1)
    assert not raft.has_quorum
