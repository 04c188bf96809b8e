"""Clients that do not answer move once, whether their gateway cannot receive or they have left."""

import asyncio
import contextlib

import pytest

from raftstore.gateway import evidence, health
from raftstore.gateway.checks import Fault
from raftstore.gateway.evidence import SILENT_CLIENTS, STUCK_CLIENTS
from raftstore.gateway.modes.floating import Floating
from raftstore.gateway.modes.mode import Mode
from raftstore.gateway.traffic import Traffic
from raftstore.node import gateway_api
from raftstore.protocol.gateway_names import ADDRESS, NOWHERE, UNANSWERED
from raftstore.system.clock import SystemClock
from raftstore.testing.waiting import until
from tests.support.data_path import REFUSALS, carrier, cut_off, gateways, is_healthy, names_for, serve, until_session

NO_ANSWER = "no client answers its handshake initiations"
HOME = "198.51.100.7:1"


@pytest.fixture(autouse=True)
def impatient(monkeypatch):
    monkeypatch.setattr(gateway_api, "HEALTHY_FOR_MS", 0)
    monkeypatch.setattr(health, "COMPARE_S", 0.1)
    monkeypatch.setattr(evidence, "SILENT_NS", 10**8)
    monkeypatch.setattr(evidence, "ANSWER_ELSEWHERE_NS", 600 * 10**9)


def floating(context):
    return Floating(context, lambda epoch: asyncio.sleep(0))


both_modes = pytest.mark.parametrize("mode", [Mode, floating], ids=["shared", "floating"])


@contextlib.asynccontextmanager
async def pair(mode=Mode):
    """Two gateways. The third node only votes, because its gateway cannot serve."""
    async with gateways(3, mode=mode) as (*paths, unable):
        unable.trouble = "the cable is cut"
        await until(lambda: unable.engine.health.fitter.weights and not unable.installed)
        for path in paths:
            await until(lambda path=path: not is_healthy(path, unable))
            path.engine.reconciler.refresh_cluster()
        yield paths


async def known_clients(paths, count=SILENT_CLIENTS):
    """Return clients whose endpoints the cluster knows, the gateway that serves them, and the others."""
    names = names_for(paths, "vpn-1", count)
    await serve(paths, *names)
    for name in names:
        await until_session(paths[0], name, lambda session: (session.binding or NOWHERE).remote == HOME)
    first = await until(lambda: serves_all(paths, names))
    return names, first, *(path for path in paths if path is not first)


def serves_all(paths, names):
    found = {carrier(paths, name) for name in names}
    return found.pop() if len(found) == 1 else None


async def move(names, source, target):
    async def move_one(name):
        version = (await source.node.get(name)).state_version
        return await source.node.migrate(name, expected_version=version, to=target.node.node_id)

    calls = len(target.calls)
    for name in list(source.engine.mode.own_entries) or names:
        await until(lambda name=name: move_one(name), forgiven=REFUSALS)
    await until(lambda: set(target.calls[calls:]) >= set(names))


def warns_of_silence(path):
    return any(warning.startswith(NO_ANSWER) for warning in path.node.status()["warnings"])


async def is_marked(path, name):
    return (await path.node.get(name)).last_binding.proto == UNANSWERED


@both_modes
async def test_a_deaf_gateway_hands_its_clients_back_each_time_that_they_have_answered_since(mode):
    async with pair(mode) as paths:
        names, first, deaf = await known_clients(paths)
        deaf.hears = False
        for _ in range(2):
            await move(names, first, deaf)
            await until(lambda: serves_all(paths, names) is first)
            for name in (*names, *first.engine.mode.own_entries):
                await until_session(first, name, lambda session: session.last_binding.proto == NOWHERE.proto)
            await until(lambda: deaf.node.status()["not_ready"] == NO_ANSWER)
            deaf.engine.health.note_heard()
            await until(lambda: deaf.node.status()["ready"])


@both_modes
async def test_silence_at_a_full_conntrack_table_is_not_held_against_the_gateway(mode):
    async with pair(mode) as paths:
        names, first, full = await known_clients(paths)
        full.hears = False
        full.drops_new_connections = lambda: True
        await move(names, first, full)
        found = full.engine.health.evidence
        due_ns = SystemClock.now_ns() + 2 * (evidence.REPEATED_NS + evidence.SILENT_NS) + full.engine.mode.detour_ns
        await until(lambda: found._polled_ns > due_ns)
        assert serves_all(paths, names) is full and full.node.status()["fitness"] == "healthy"
        assert full.engine.health.standing().drops_new_connections


@both_modes
async def test_clients_that_left_before_a_move_are_reported_as_silent_unless_they_send(mode):
    async with pair(mode) as paths:
        names, first, second = await known_clients(paths, 4)
        first.hears = second.hears = False
        second.traffic = Traffic
        await move(names, first, second)
        await until(lambda: len(second.engine.health.traffic().asking) == 4)  # They still count toward a trial.
        assert second.node.status()["traffic"] == {"is_answering": False, "unanswered_clients": 0, "silent_clients": 4}
        second.traffic = lambda: Traffic(asking=names[:1])
        counts = {"is_answering": False, "unanswered_clients": 1, "silent_clients": 3}
        assert second.node.status()["traffic"] == counts | {"without_reply": ["c0"]}


@both_modes
async def test_clients_that_have_gone_move_once_and_then_only_warn(mode, monkeypatch):
    async with pair(mode) as paths:
        names, first, second = await known_clients(paths)
        first.hears = second.hears = False
        await move(names, first, second)
        await until(lambda: serves_all(paths, names) is first and warns_of_silence(first))

        monkeypatch.setattr(evidence, "ANSWER_ELSEWHERE_NS", 0)
        await until(lambda: second.node.status()["ready"])  # It was not its fault.
        await first.engine.health.note_warnings()
        assert first.engine.health.find_trouble() is None
        assert serves_all(paths, names) is first

        first.kernel[names[0]] = HOME
        await until(lambda: not first.node.status()["warnings"])


async def test_the_mark_of_the_virtual_ip_survives_a_takeover():
    async with gateways(3, mode=floating, takeover="auto") as paths:
        names, first, second, _ = await known_clients(paths)
        for path in paths:
            path.hears = False
        await move(names, first, second)
        lost = await until(lambda: next(filter(warns_of_silence, paths), None))
        cut_off(paths, lost)
        [last] = {*paths} - {lost, second}
        await until(lambda: warns_of_silence(last))
        assert await is_marked(last, ADDRESS)
        assert last.engine.health.find_trouble() is None


async def test_recovery_from_another_fault_clears_the_doubt_that_silence_has_left():
    async with pair() as paths:
        names, first, deaf = await known_clients(paths)
        deaf.hears = False
        await move(names, first, deaf)
        await until(lambda: serves_all(paths, names) is first)
        deaf.trouble = Fault("the router does not answer")
        await until(lambda: deaf.node.status()["not_ready"] == deaf.trouble.why)
        deaf.trouble = None
        await until(lambda: deaf.node.status()["ready"])


async def test_clients_that_get_no_response_leave_only_if_there_are_several():
    async with pair() as paths:
        names, mute, other = await known_clients(paths, STUCK_CLIENTS)
        await until(lambda: not any(client.handshake_started_ns for client in mute.installed.values()))
        mute.engine.health.evidence.note_stuck(names[1:])
        await mute.engine.health.note_warnings()
        assert mute.engine.health.find_trouble() is None and not mute.engine.health.warnings

        other.hears = False  # The fault is on the clients' side.
        mute.engine.health.evidence.note_stuck(names)
        await until(lambda: serves_all(paths, names) is other)
        other.engine.health.evidence.note_stuck(names)
        await other.engine.health.note_warnings()
        assert other.engine.health.find_trouble() is None
        assert "repeat their handshake initiations" in other.engine.health.warnings[0]


async def test_no_answer_is_expected_while_initiations_wait_in_the_data_path():
    async with pair() as paths:
        names, first, second = await known_clients(paths)
        second.hears = False
        found = second.engine.health.evidence
        found.note_calls_delayed(SystemClock.now_ns() + 600 * 10**9)
        await move(names, first, second)
        installed = second.engine.installed.clients
        await until(lambda: all(installed[name].handshake_started_ns for name in names))
        found.note_poll(SystemClock.now_ns() + 500 * 10**9)
        await found.review()
        assert found.why_cut_off() is None and not found.warnings()

        found.note_calls_delayed(SystemClock.now_ns())
        await until(lambda: serves_all(paths, names) is first)
