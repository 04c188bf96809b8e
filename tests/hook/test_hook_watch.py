"""A node compares its hook's list with its sessions, corrects what lasts, and harms nobody else."""

import asyncio

import pytest

from raftstore import SessionState
from raftstore.gateway import hook, hook_program, hook_watch
from raftstore.testing.waiting import until
from tests.hook.rig import LAPTOP, LISTING_SCRIPT, PHONE, gateways
from tests.support.data_path import end, now

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("without_tls")]


@pytest.fixture(autouse=True)
def frequent_lists(monkeypatch):
    monkeypatch.setattr(hook_watch, "LIST_INTERVAL_S", 0.2)
    monkeypatch.setattr(hook_watch, "REPLACE_MAX_S", 0.1)


@pytest.fixture
async def vpn(tmp_path):
    """The only gateway of a cluster, which serves alice."""
    async with gateways(tmp_path, 1, script=LISTING_SCRIPT) as (vpn,):
        await log_in(vpn)
        yield vpn


async def log_in(vpn):
    vpn.lists("login 1 alice")
    await vpn.node.attach("alice", binding=PHONE)
    vpn.lists("up 1 alice")


async def more_lists(vpn, count=4):
    """Wait until enough lists have begun for any correction."""
    before = vpn.calls("begin").count("list")
    await until(lambda: vpn.calls("begin").count("list") >= before + count)


def warnings(vpn):
    return " ".join(vpn.node.status().get("warnings", []))


async def why_detached(vpn):
    async def reason():
        session = await vpn.node.get("alice", consistency="local")
        return session.state is SessionState.RECOVERING and session.reason

    return await until(reason)


async def test_a_client_without_a_session_is_released_and_named_for_a_while(vpn, monkeypatch):
    vpn.lists("up 1 alice", "up 2 alice smith")
    assert "'alice smith' without a session" in await until(lambda: warnings(vpn))
    assert vpn.inputs("release")[0] == {"session_id": "alice smith", "connections": ["2"]}
    vpn.lists("up 1 alice")
    await more_lists(vpn)
    assert "client-connect" in warnings(vpn)
    assert vpn.node.owns("alice") and "release alice" not in vpn.calls()
    monkeypatch.setattr(hook_watch, "INCIDENT_SHOWN_S", 1)
    await until(lambda: not warnings(vpn))


async def test_a_failed_release_is_retried_and_closes_no_gate(vpn):
    with vpn.when("release-fails"):
        vpn.lists("up 1 alice", "up 2 bob")
        await until(lambda: vpn.calls("begin").count("release bob") > 3 * hook.RELEASE_TRIES)
        assert "'bob' without a session, and it cannot be released" in warnings(vpn)
        assert now() < vpn.wall.deadline_ns and vpn.node.status()["ready"]
    await until(lambda: "was released" in warnings(vpn))


async def test_a_client_that_gets_its_session_just_before_its_release_stays(vpn):
    async with vpn.hook._sessions.lock("bob"):
        vpn.lists("up 1 alice", "up 2 bob")
        await more_lists(vpn)
        await vpn.node.attach("bob", binding=LAPTOP)
    await more_lists(vpn)
    assert not vpn.inputs("release") and not warnings(vpn)


async def test_a_session_without_a_client_is_detached(vpn):
    vpn.lists()
    assert await why_detached(vpn) == "NO_CLIENT"
    assert "release alice" in vpn.calls() and not warnings(vpn)


async def test_a_session_that_is_bound_again_while_its_detach_waits_stays(vpn, monkeypatch):
    correct = vpn.hook._watch._correct

    async def log_in_first(difference, survey):
        vpn.lists("up 2 alice")
        await vpn.node.attach("alice", binding=LAPTOP)
        await correct(difference, survey)

    monkeypatch.setattr(vpn.hook._watch, "_correct", log_in_first)
    vpn.lists()
    await more_lists(vpn, 6)
    assert (await vpn.node.get("alice")).binding == LAPTOP and not vpn.inputs("release")


async def test_a_moved_session_is_spared_during_its_acquire_and_detached_if_its_client_never_comes(tmp_path):
    async with gateways(tmp_path, script=LISTING_SCRIPT) as (first, second, _):
        await log_in(first)
        with second.when("acquire-waits"):
            await first.node.migrate("alice", expected_version=1, to="vpn-2")
            await more_lists(second)
            assert second.node.owns("alice")
        assert await why_detached(second) == "NO_CLIENT"


async def test_a_client_behind_a_closed_gate_is_spared_and_its_session_is_detached_once_it_is_gone(
    tmp_path, monkeypatch
):
    async with gateways(tmp_path, script=LISTING_SCRIPT) as (first, _, _):
        await log_in(first)
        first.node.isolate({"vpn-2", "vpn-3"})
        await until(lambda: not first.node.owns("alice"))
        await more_lists(first)
        assert not first.inputs("release")
        first.lists()
        monkeypatch.setattr(hook, "KEEP_S", 0)
        await until(lambda: first.inputs("release"))
        first.node.isolate(set())
        assert await why_detached(first) == "NO_CLIENT"


async def test_two_connections_are_released_if_the_hook_keeps_both(vpn):
    vpn.lists("up 1 alice", "up 2 alice")
    assert await why_detached(vpn) == "TWO_CONNECTIONS"
    [asked] = vpn.inputs("acquire")
    assert (asked["binding"]["transport_id"], asked["connections"]) == (PHONE.transport_id, ["1", "2"])
    await until(lambda: "several connections" in warnings(vpn))


async def test_the_vpn_gets_time_to_end_an_earlier_connection(vpn, monkeypatch):
    monkeypatch.setattr(hook_watch, "REPLACE_MAX_S", 60)
    vpn.lists("up 1 alice", "up 2 alice")
    await more_lists(vpn)
    assert len(vpn.inputs("acquire")) == 1 and not vpn.inputs("release")


@pytest.mark.parametrize(
    ("trouble", "last", "words"),
    [
        ("list-fails", "end", "exit status 3"),
        ("list-waits", "end", "did not finish"),
        ("nothing", "up 3 ca", "cut off"),
        ("nothing", f"up 3 {'c' * 30}\nend", "more than 30 bytes"),
    ],
)
async def test_a_bad_list_changes_nothing_and_is_reported(vpn, monkeypatch, trouble, last, words):
    monkeypatch.setattr(hook_program, "LIST_BYTES_MAX", 30)
    monkeypatch.setattr(hook_program, "RELEASE_MAX_S", 0.5)
    with vpn.when(trouble):
        vpn.lists("up 2 bob", last=last)
        await more_lists(vpn)
        assert words in warnings(vpn)
        assert vpn.node.owns("alice") and not vpn.inputs("release")
        vpn.lists("up 1 alice")
    await until(lambda: not warnings(vpn))


async def test_lists_go_on_while_other_calls_never_pause(vpn):
    await vpn.node.create("carol")
    with vpn.when("release-waits"):
        ending = asyncio.create_task(end(vpn.node, "carol"))
        vpn.lists("up 1 alice", "up 2 bob")
        await until(lambda: {"release carol", "release bob"} <= set(vpn.calls("begin")))
        assert not ending.done()
    await ending


async def test_a_list_that_holds_the_vpn_gives_way_to_a_release(tmp_path):
    """The release needs half of its time itself, and the list would take all of it."""
    one_caller = '\nexec 9>"$0.lock"; flock 9\n[ "$1" != release ] || sleep 1.5\n'
    async with gateways(tmp_path, 1, script=LISTING_SCRIPT.replace("\n", one_caller, 1)) as (vpn,):
        await log_in(vpn)
        await more_lists(vpn, 1)
        with vpn.when("list-waits"):
            await until(lambda: vpn.calls("begin").count("list") > vpn.calls().count("list"))
            await vpn.node.detach("alice", expected_version=1)
        assert "release alice" in vpn.calls() and not warnings(vpn)


async def test_the_two_differences_among_ten_thousand_names_are_found(vpn):
    names = [f"client-{number}" for number in range(10_000)]
    with vpn.when("list-fails"):
        for first in range(0, len(names), 500):
            await asyncio.gather(*(vpn.node.create(name, binding=PHONE) for name in names[first : first + 500]))
        vpn.lists("up 2 bob", *(f"up 3 {name}" for name in names))
    assert await why_detached(vpn) == "NO_CLIENT"
    await until(lambda: warnings(vpn))
    assert {session["session_id"] for session in vpn.inputs("release")} == {"alice", "bob"}


async def test_ten_thousand_strays_are_released_a_few_at_a_time_and_only_while_they_are_listed(vpn, monkeypatch):
    calls, may_end = [], asyncio.Event()

    async def slow_call(what, session=None):
        calls.append(what)
        await may_end.wait()

    monkeypatch.setattr(vpn.hook._program, "call", slow_call)
    vpn.lists("up 1 alice", *(f"up 2 stray-{number}" for number in range(10_000)))
    await more_lists(vpn)
    vpn.lists("up 1 alice")
    await more_lists(vpn, 2)
    may_end.set()
    await more_lists(vpn, 2)
    assert calls == ["release"] * hook_watch.CORRECTIONS_AT_ONCE
    assert len(vpn.node.status()["warnings"]) == hook_watch.INCIDENTS_SHOWN_MAX
