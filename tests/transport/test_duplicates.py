"""A second process with a member's id does not displace the one that answers at the member's address."""

import asyncio
import dataclasses
import socket
import time

import pytest

from raftstore.members import KnownMap
from raftstore.members.rivals import Evidence
from raftstore.testing.waiting import until
from raftstore.transport import duplicates
from raftstore.transport.interfaces import Endpoint, LinkLimits
from tests.support.links import CLUSTER_ID, NOWHERE, QUICK, Pki, hung_process, introduce, linked, make, running

MEMBERS = ("a", "b")
PATIENT = dataclasses.replace(QUICK, idle_timeout_ms=20_000, handshake_timeout_ms=30_000)
USUAL = LinkLimits(dial_delay_ms=60_000)
EAGER = dataclasses.replace(PATIENT, dial_delay_ms=0)


@pytest.fixture
def pki(tmp_path):
    return Pki(tmp_path)


def incarnations(peer):
    return [hello.incarnation for hello in peer.handler.ups()]


def is_told_to_stop(peer):
    return any(kind == "duplicate" for kind, _, _ in peer.handler.events)


@pytest.mark.parametrize("store_id", [9, 10], ids=["copied disk", "empty disk"])
@pytest.mark.parametrize(("copied", "other"), [("a", "b"), ("b", "a")])
async def test_a_copy_is_refused_and_told_to_stop_and_the_original_notices_nothing(pki, copied, other, store_id):
    original, judge = make(pki, copied, MEMBERS, limits=PATIENT), make(pki, other, MEMBERS, limits=PATIENT)
    copy = make(pki, copied, MEMBERS, limits=EAGER, store_id=store_id)
    async with running(original, judge), running(copy):
        await linked(original, judge)
        copy.locate(other, judge.bound)
        await until(lambda: is_told_to_stop(copy) or copy.handler.ups())

        assert incarnations(judge) == [original.local.incarnation] and not copy.handler.ups()
        assert not original.handler.downs() and not is_told_to_stop(original)
        (report,) = judge.links.duplicates()
        assert f"{copied} " in report and "from 127.0.0.1" in report and str(original.bound) in report


async def test_a_copy_is_refused_by_a_node_that_has_no_connection_to_the_original_yet(pki):
    original, judge = make(pki, "a", MEMBERS, limits=PATIENT), make(pki, "b", MEMBERS, limits=PATIENT)
    copy = make(pki, "a", MEMBERS, limits=PATIENT)
    async with running(original), running(judge), running(copy):
        judge.locate("a", NOWHERE, original.bound)
        copy.locate("b", judge.bound)
        await until(lambda: is_told_to_stop(copy) or copy.handler.ups())
        assert not judge.handler.ups() and not original.handler.ups()


async def test_the_original_displaces_a_copy_that_entered_while_it_was_away(pki):
    original, judge = make(pki, "a", MEMBERS, limits=PATIENT), make(pki, "b", MEMBERS, limits=PATIENT)
    copy = make(pki, "a", MEMBERS, limits=PATIENT)
    async with running(judge), running(copy):
        copy.locate("b", judge.bound)
        await linked(copy, judge)
        async with running(original):
            judge.locate("a", original.bound)
            original.locate("b", judge.bound)
            await until(lambda: is_told_to_stop(copy))
            assert incarnations(judge) == [copy.local.incarnation, original.local.incarnation]


async def test_the_first_address_decides_between_a_moved_node_and_its_previous_machine(pki):
    previous, judge, moved = (make(pki, name, MEMBERS, limits=PATIENT) for name in "aba")
    async with running(previous), running(judge), running(moved):
        judge.locate("a", moved.bound, previous.bound)
        moved.locate("b", judge.bound)
        await linked(moved, judge)
        previous.locate("b", judge.bound)
        await until(lambda: is_told_to_stop(previous) or previous.handler.ups())
        assert incarnations(judge) == [moved.local.incarnation] and not moved.handler.downs()


def with_map(version):
    return lambda: KnownMap(CLUSTER_ID, version, frozenset(MEMBERS), newest=version) if version else KnownMap()


@pytest.mark.parametrize(
    ("version", "store_id", "is_in_file", "evidence"),
    [
        (2, 9, False, Evidence.ADDRESS),
        (2, 9, True, Evidence.TWO_ADDRESSES),
        (1, 9, False, Evidence.STALE),
        (1, 9, True, Evidence.STALE),
        (0, 10, False, Evidence.ADDRESS),
        (0, 9, True, Evidence.STALE),
    ],
    ids=["copy", "moved in the file", "old copy", "previous machine", "empty disk", "copied before it joined"],
)
async def test_a_refusal_carries_its_evidence(pki, version, store_id, is_in_file, evidence):
    rival, judge = (make(pki, name, MEMBERS, limits=PATIENT, known=with_map(2)) for name in MEMBERS)
    claimant = make(pki, "a", MEMBERS, limits=PATIENT, known=with_map(version), store_id=store_id)
    async with running(rival), running(judge), running(claimant):
        judge.locate("a", rival.bound, claimant.bound if is_in_file else NOWHERE)
        claimant.locate("b", judge.bound)
        await until(lambda: is_told_to_stop(claimant))
        assert ("duplicate", "b", evidence) in claimant.handler.events and not judge.handler.ups()


@pytest.mark.parametrize("has_moved", [True, False])
async def test_a_node_with_an_older_map_decides_once_it_has_caught_up(pki, has_moved):
    versions = [1]
    judge = make(pki, "b", MEMBERS, limits=PATIENT, known=lambda: with_map(versions[-1])())
    rival, claimant = (make(pki, "a", MEMBERS, limits=PATIENT, known=with_map(version)) for version in (1, 2))
    async with running(rival), running(judge), running(claimant):
        judge.locate("a", rival.bound)
        claimant.locate("b", judge.bound)
        await until(lambda: claimant.links.counters["REFUSED_BY_PEER"] >= 2 or is_told_to_stop(claimant))
        assert not is_told_to_stop(claimant) and not judge.handler.ups() and judge.links.duplicates()

        judge.locate("a", claimant.bound if has_moved else rival.bound)
        versions.append(2)
        await until(lambda: is_told_to_stop(claimant) or judge.handler.ups())
        assert is_told_to_stop(claimant) != has_moved


async def test_the_second_address_decides_if_the_first_is_silent(pki):
    renumbered, judge, copy = (make(pki, name, MEMBERS, limits=USUAL) for name in "aba")
    with hung_process() as silent:
        async with running(renumbered), running(judge), running(copy):
            judge.locate("a", silent, renumbered.bound)
            copy.locate("b", judge.bound)
            renumbered.locate("b", judge.bound)
            await until(lambda: is_told_to_stop(copy) and judge.handler.ups(), within_s=30)
            assert incarnations(judge) == [renumbered.local.incarnation]


async def test_a_node_that_has_been_dialed_meanwhile_does_not_dial_the_previous_machine(pki):
    judge = make(pki, "a", MEMBERS, limits=LinkLimits())
    moved, previous = make(pki, "b", MEMBERS, limits=LinkLimits(dial_delay_ms=0)), make(pki, "b", MEMBERS, limits=USUAL)
    with hung_process() as silent:
        async with running(judge), running(moved), running(previous):
            judge.locate("b", silent, previous.bound)
            await asyncio.sleep(1)  # The dial is stuck at the first address.
            judge.locate("b", moved.bound, previous.bound)
            moved.locate("a", judge.bound)
            await asyncio.sleep(10)
            assert incarnations(judge) == [moved.local.incarnation]


@pytest.mark.parametrize("pause_s", [2.2, 2.8, 10])
async def test_a_node_that_was_paused_during_a_probe_admits_no_claimant(pki, monkeypatch, pause_s):
    """The original answers, but the probe's timeout fires before the node has read that."""
    original, judge, copy = (make(pki, name, MEMBERS, limits=USUAL) for name in "aba")
    pauses_s = [pause_s]
    open_connection = duplicates.open_connection

    def pause_once(*arguments):
        if pauses_s:
            time.sleep(pauses_s.pop())
        return open_connection(*arguments)

    monkeypatch.setattr(duplicates, "open_connection", pause_once)
    async with running(original), running(judge), running(copy):
        judge.locate("a", original.bound)
        copy.locate("b", judge.bound)
        await until(lambda: is_told_to_stop(copy) or judge.handler.ups(), within_s=30)
        assert not pauses_s and not judge.handler.ups()


async def give_up_during_check(claimant, judge, silent):
    """Let the claimant leave before the judge has found the member's address silent."""
    judge.locate("a", silent)
    claimant.locate("b", judge.bound)
    await asyncio.sleep(1)
    claimant.links.follow({})
    await asyncio.sleep(USUAL.idle_timeout_ms / 1000)


async def test_the_next_attempt_gets_the_result_of_a_check(pki):
    claimant, judge = (make(pki, name, MEMBERS, limits=USUAL) for name in MEMBERS)
    with hung_process() as silent:
        async with running(claimant), running(judge):
            await give_up_during_check(claimant, judge, silent)
            claimant.locate("b", judge.bound)
            await until(judge.handler.ups, within_s=1)


async def test_a_kept_result_admits_no_copy_once_the_original_is_back(pki):
    original, judge, copy = (make(pki, name, MEMBERS, limits=USUAL) for name in "aba")
    with hung_process() as silent:
        async with running(original), running(judge), running(copy):
            await give_up_during_check(copy, judge, silent)
            introduce(original, judge)
            await linked(original, judge)
            copy.locate("b", judge.bound)
            await until(lambda: is_told_to_stop(copy) or copy.handler.ups())
            assert incarnations(judge) == [original.local.incarnation]


async def test_checks_are_bounded_and_a_kept_result_expires(pki, monkeypatch):
    monkeypatch.setattr(duplicates, "CHECKS_MAX", 1)
    monkeypatch.setattr(duplicates, "RESULT_KEPT_S", 2)
    first, judge, second = (make(pki, name, MEMBERS, limits=USUAL) for name in "aba")
    with hung_process() as silent:
        async with running(first), running(judge), running(second):
            await give_up_during_check(first, judge, silent)
            introduce(second, judge)
            await linked(second, judge)
            assert judge.links.counters["ACCEPT_LIMIT"]


async def test_the_successor_of_a_hung_process_is_admitted_after_one_ping_timeout(pki):
    successor = make(pki, "a", MEMBERS, limits=PATIENT)
    judge = make(pki, "b", MEMBERS, limits=dataclasses.replace(PATIENT, idle_timeout_ms=200, ping_interval_ms=100))
    with hung_process() as address:
        async with running(judge), running(successor):
            judge.locate("a", address)
            successor.locate("b", judge.bound)
            await until(lambda: judge.handler.ups())
            assert not is_told_to_stop(successor)


async def test_a_process_that_has_stopped_serving_keeps_nobody_out(pki):
    failed, judge = make(pki, "a", MEMBERS, limits=PATIENT), make(pki, "b", MEMBERS, limits=PATIENT)
    successor = make(pki, "a", MEMBERS, limits=PATIENT)
    failed.links.has_stopped = lambda: True
    async with running(failed), running(judge), running(successor):
        judge.locate("a", failed.bound)
        successor.locate("b", judge.bound)
        await linked(successor, judge)


async def test_another_node_at_the_address_keeps_nobody_out(pki):
    members = (*MEMBERS, "c")
    claimant, judge, third = (make(pki, name, members, limits=PATIENT) for name in members)
    async with running(claimant), running(judge), running(third):
        judge.locate("a", third.bound)
        claimant.locate("b", judge.bound)
        await linked(claimant, judge)


async def test_without_certificates_a_refusal_stops_nobody():
    original, judge, copy = (make(None, name, MEMBERS, limits=PATIENT) for name in "aba")
    async with running(original, judge), running(copy):
        await linked(original, judge)
        copy.locate("b", judge.bound)
        await until(lambda: copy.links.counters["REFUSED_BY_PEER"] or copy.handler.ups())
        assert not copy.handler.ups() and not is_told_to_stop(copy)


async def test_closing_ends_a_check(pki):
    claimant, judge = make(pki, "a", MEMBERS, limits=PATIENT), make(pki, "b", MEMBERS, limits=PATIENT)
    before = asyncio.all_tasks()
    with socket.create_server(("127.0.0.1", 0)) as listening:
        listening.setblocking(False)
        async with running(claimant), running(judge):
            judge.locate("a", Endpoint(*listening.getsockname()))
            claimant.locate("b", judge.bound)
            probe, _ = await asyncio.get_running_loop().sock_accept(listening)
        probe.close()
    await until(lambda: asyncio.all_tasks() <= before)
    assert not judge.handler.ups()


async def test_a_refused_copy_whose_program_keeps_running_leaves_its_peers_for_good(pki):
    members = (*MEMBERS, "c")
    original, judge, misled = (make(pki, name, members, limits=PATIENT) for name in members)
    copy = make(pki, "a", members, limits=PATIENT)
    async with running(original, judge), running(misled), running(copy):
        copy.locate("c", misled.bound)
        await linked(copy, misled)
        copy.locate("b", judge.bound)
        await until(lambda: is_told_to_stop(copy))
        assert not copy.links.connected() and not copy.links.needs_connection("b")
