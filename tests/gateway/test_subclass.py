"""A subclass of `Gateway` shares only the documented names with the library."""

import asyncio
from unittest.mock import MagicMock

from raftstore import Gateway, local_cluster
from raftstore.testing.waiting import until
from tests.support.data_path import TIMING, UserGateway, serve

# Obvious names for a gateway's own state, which the authors of subclasses are likely to choose too.
TEMPTING = """
    _again _answer_ns _ask_data_path _attempt _begin _beginners _bind_again _binding _carry _changed _cleared
    _clients_done _clients_sum _cluster_ms _compare _complaints _deaf_until_ns _decided _departures _disk_problem
    _empty _ending _fail _failure _foreign_looks _given_up _guard _guarded_ns _has_failed _has_looked _inside
    _is_known _is_ours _is_settled _is_stopping _is_stuck _knows_all _knows_inside _lease_ns _leave _left_at
    _let_go _let_pass _lock _locks _look_around _look_at _loops _loss_ns _next_step _note_arrival _note_loss
    _note_warnings _open_gate _pass_on _patience _problem _read_table _ready_ns _refuges _release _repair _repeat
    _reporter _run _runtime _session _settled_ns _silent_ns _status _stop _table _take_gate _take_out _tasks
    _tell_others _touched _unstoppable_gateways _unsure_gateways _upkeep _waits_for _warnings _watch_health
    _well_others _who_begins _why_data_path_fails _why_drained _why_gate_shut _why_not_well _why_untold
    _without_gate
    _parts _reconciler _health _installed _sessions _lifecycle
    faults is_disputed is_forwarding_disputed is_gated peer_info run_checks status traffic warm_path why_withdrawn
"""


class Bare(Gateway):
    carry = release = endpoints = None


class Crowded(UserGateway):
    def __init__(self, node):
        super().__init__(node, [])
        self.own = {name: asyncio.Lock() for name in TEMPTING.split()}
        for name, value in self.own.items():
            setattr(self, name, value)


def test_a_gateway_has_one_private_name():
    """`test_public_names.py` pins the others."""
    node = MagicMock(**{"_runtime.registry.is_used": False})
    names = {name for name in dir(Bare(node)) if name.startswith("_") and not name.startswith(("__", "_abc_"))}
    assert names == {"_Gateway__engine"}


async def test_a_subclass_with_any_private_names_serves_its_clients():
    async with local_cluster(1, timing=TIMING) as nodes:
        async with Crowded(nodes["vpn-1"]) as path:
            await serve([path], "alice")
            await until(lambda: path.passes(b"alice") and path.node.status()["ready"])
            assert path.clients == {"alice": b"alice"}
        assert not path.passes(b"alice") and not path.mistakes and not path.has_given_up
        assert {name: getattr(path, name) for name in path.own} == path.own
