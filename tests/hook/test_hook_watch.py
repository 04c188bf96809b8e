"""A node compares its hook's list with its sessions, corrects what lasts, and harms nobody else."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from raftstore import SessionState
from raftstore.hook import absent, gateway, program, watch
from raftstore.testing.waiting import until
from tests.hook.rig import LAPTOP, LISTING_SCRIPT, PHONE, gateways
from tests.support.data_path import end, now

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("without_tls")]


@pytest.fixture(autouse=True)
def frequent_lists(monkeypatch):
    monkeypatch.setattr(watch, "LIST_INTERVAL_S", 0.2)
    monkeypatch.setattr(watch, "REPLACE_MAX_S", 0.1)


@pytest.fixture
async def vpn(tmp_path):
    """The only gateway of a cluster, which serves alice."""
    async with gateways(tmp_path, 1, script=LISTING_SCRIPT) as (vpn,):
        await log_in(vpn)
        yield vpn


async def log_in(vpn):
    vpn.lists("login 1 alice")
    await vpn.node.attach("alice", binding=PHONE, create=True)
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
    monkeypatch.setattr(watch, "INCIDENT_SHOWN_S", 1)
    await until(lambda: not warnings(vpn))


async def test_only_a_connection_without_a_login_is_passed_to_unasked(tmp_path):
    """That of alice is new too, but `acquire` has let it in, long after her session was bound."""
    async with gateways(tmp_path, 1, script=LISTING_SCRIPT.replace("words: list", "words: list unasked")) as (vpn,):
        await log_in(vpn)
        await more_lists(vpn)
        await vpn.hook._acquire(await vpn.node.get("alice"))
        vpn.lists("up 2 alice", "up 3 bob")
        await until(lambda: vpn.inputs("unasked"))
        await more_lists(vpn)
        assert vpn.inputs("unasked") == [{"connections": ["3"]}]


async def test_a_renamed_client_is_reported_as_that(vpn):
    with vpn.when("list-fails"):
        await vpn.node.attach("carol", binding=LAPTOP, create=True)
        vpn.lists("up 1 alice", f"up 2.{LAPTOP.transport_id} carol.smith")
    await until(lambda: "has renamed 'carol' after its login, and has served 'carol.smith'" in warnings(vpn))


async def test_a_failed_release_is_retried_and_closes_no_gate(vpn):
    with vpn.when("release-fails"):
        vpn.lists("up 1 alice", "up 2 bob")
        await until(lambda: vpn.calls("begin").count("release bob") > 3 * gateway.RELEASE_TRIES)
        assert "'bob' without a session, and it cannot be released" in warnings(vpn)
        assert now() < vpn.wall.deadline_ns and vpn.node.status()["ready"]
    await until(lambda: "was released" in warnings(vpn))


async def test_a_client_that_gets_its_session_just_before_its_release_stays(vpn):
    async with vpn.hook._sessions.lock("bob"):
        vpn.lists("up 1 alice", "up 2 bob")
        await more_lists(vpn)
        await vpn.node.attach("bob", binding=LAPTOP, create=True)
    await more_lists(vpn)
    assert not vpn.inputs("release") and not warnings(vpn)


async def test_a_session_without_a_client_is_released_within_seconds_of_its_detach(vpn):
    vpn.lists()
    assert await why_detached(vpn) == "NO_CLIENT"
    await until(lambda: "release alice" in vpn.calls(), within_s=10)
    assert (await vpn.node.get("alice")).state is SessionState.RECOVERING and not warnings(vpn)


async def test_the_release_of_a_session_without_a_client_spares_new_logins(vpn):
    await vpn.node.attach("alice", binding=LAPTOP)
    vpn.lists()
    [given] = await until(lambda: vpn.inputs("release"))
    assert list(given.items())[-1] == ("spare_logins", True)


async def spares_logins_at_detach(vpn):
    await vpn.node.detach("alice", expected_version=(await vpn.node.get("alice")).state_version)
    return "spare_logins" in vpn.inputs("release")[-1]


async def test_a_detach_spares_new_logins_but_an_end_does_not(vpn):
    assert await spares_logins_at_detach(vpn)
    await end(vpn.node, "alice")
    assert "spare_logins" not in vpn.inputs("release")[-1]


@pytest.mark.parametrize("earlier", ["is pending", "is unseen", "has ended"])
async def test_a_detach_spares_no_login_while_one_of_an_earlier_binding_may_get_in(vpn, earlier):
    vpn.lists(
        "up 2 alice", *([] if earlier == "has ended" else ["login 1 alice"]), last="end" * (earlier != "is unseen")
    )
    await more_lists(vpn, 1)
    await vpn.node.attach("alice", binding=LAPTOP)
    await more_lists(vpn, 2)
    assert await spares_logins_at_detach(vpn) is (earlier == "has ended")


async def test_a_list_from_before_a_second_login_does_not_rule_out_the_first(vpn):
    with vpn.when("list-waits"):
        await until(lambda: vpn.calls("begin").count("list") > vpn.calls().count("list"))
        await vpn.node.attach("alice", binding=LAPTOP)
        survey = vpn.hook._watch._survey
        no_more_lists = asyncio.create_task(vpn.hook._program.query_lock.acquire())
    await no_more_lists
    await until(lambda: vpn.hook._watch._survey is not survey)
    assert not await spares_logins_at_detach(vpn)
    vpn.hook._program.query_lock.release()


@pytest.mark.parametrize("line", ["login 2 alice", "up 1 alice"])
async def test_a_client_that_is_listed_again_after_the_detach_is_not_released(vpn, monkeypatch, line):
    detach = vpn.hook._absent.detach

    async def detach_and_return(session):
        has_detached = await detach(session)
        vpn.lists(line)
        return has_detached

    monkeypatch.setattr(vpn.hook._absent, "detach", detach_and_return)
    version = (await vpn.node.get("alice")).state_version
    vpn.lists()
    await until(lambda: vpn.hook._store.version_of("alice") >= version + 2)
    await more_lists(vpn)
    assert vpn.node.owns("alice") and not vpn.inputs("release")


async def test_a_session_that_is_bound_again_while_its_detach_waits_stays(vpn, monkeypatch):
    correct = vpn.hook._watch._correct

    async def log_in_first(difference, survey):
        vpn.lists("up 2 alice")
        await vpn.node.attach("alice", binding=LAPTOP, create=True)
        await correct(difference, survey)

    monkeypatch.setattr(vpn.hook._watch, "_correct", log_in_first)
    vpn.lists()
    await more_lists(vpn, 6)
    assert (await vpn.node.get("alice")).binding == LAPTOP and not vpn.inputs("release")


async def test_a_moved_session_waits_for_its_client_and_is_detached_if_that_never_comes(tmp_path, monkeypatch):
    async with gateways(tmp_path, script=LISTING_SCRIPT) as (first, second, _):
        await log_in(first)
        with second.when("acquire-waits"):
            await first.node.migrate("alice", expected_version=1, to="vpn-2")
            await more_lists(second)
            assert second.node.owns("alice")
        await more_lists(second)
        assert second.node.owns("alice")
        monkeypatch.setattr(watch, "ARRIVAL_WAIT_S", 0)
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
        monkeypatch.setattr(gateway, "KEEP_S", 0)
        await until(lambda: first.inputs("release"))
        first.node.isolate(set())
        assert await why_detached(first) == "NO_CLIENT"


async def test_a_connection_that_has_lost_its_name_still_belongs_to_its_session(vpn):
    await more_lists(vpn, 2)
    vpn.lists("up 1 UNDEF")
    await more_lists(vpn)
    assert vpn.node.owns("alice") and not vpn.inputs("release") and not warnings(vpn)
    await end(vpn.node, "alice")
    assert vpn.inputs("release")[0]["connections"] == ["1"]


async def absent_at_first(vpns):
    """The first gateway stays between the detach and the list that follows it."""
    vpns[0].hook._watch._release_absent = AsyncMock()
    await log_in(vpns[0])
    vpns[0].lists()
    assert await why_detached(vpns[0]) == "NO_CLIENT" and not vpns[0].inputs("release")
    return vpns


async def test_a_login_that_attaches_during_the_detach_keeps_its_session(vpn):
    runtime, detaches = vpn.node._runtime, []
    submit = runtime.submit
    runtime.submit = lambda ticket: detaches.append(ticket) if ticket.request.op.name == "detach" else submit(ticket)
    vpn.lists()
    await until(lambda: detaches)
    vpn.lists("login 2 alice")
    login = asyncio.create_task(vpn.node.attach("alice", binding=LAPTOP, timeout_ms=30_000, create=True))
    await more_lists(vpn, 2)
    vpn.node._call(lambda _: submit(detaches[0]))
    assert (await login).binding == LAPTOP
    await more_lists(vpn)
    assert vpn.node.owns("alice") and not vpn.inputs("release")


async def test_a_session_that_only_looks_absent_is_released_before_it_moves(tmp_path):
    async with gateways(tmp_path, script=LISTING_SCRIPT) as vpns:
        first, second, _ = await absent_at_first(vpns)
        await second.node.attach("alice", binding=LAPTOP, nonce=1, timeout_ms=30_000, create=True)
        assert first.inputs("release")[0]["binding"]["transport_id"] == PHONE.transport_id


@pytest.mark.parametrize("how", ["ended elsewhere", "taken over"])
async def test_the_gate_waits_for_the_release_of_a_lost_session_that_only_looks_absent(tmp_path, how):
    async with gateways(tmp_path, script=LISTING_SCRIPT) as vpns:
        first, second, _ = await absent_at_first(vpns)
        with first.when("release-fails"):
            if how == "taken over":
                first.node.isolate({"vpn-2", "vpn-3"})
                await until(lambda: second.node._runtime.takeovers.is_gone("vpn-1"))
            else:
                version = (await second.node.get("alice")).state_version
                await second.node.terminate("alice", expected_version=version, operator=True)
            await second.node.attach("alice", binding=LAPTOP, timeout_ms=30_000, create=True)
            second.lists("up 2 alice")
            first.node.isolate(set())
            await until(lambda: first.calls("begin").count("release alice") >= 2)
            assert first.wall.deadline_ns < now()
        await until(lambda: now() < first.wall.deadline_ns)
        assert "release alice" in first.calls()


@pytest.mark.parametrize("trouble", ["release-fails", "list-fails"])
async def test_an_absent_client_that_cannot_be_released_closes_no_gate(tmp_path, trouble):
    async with gateways(tmp_path, 1, script=LISTING_SCRIPT, sessions={"reattach_window_ms": 4_000}) as vpns:
        [vpn] = await absent_at_first(vpns)
        ends_ms = (await vpn.node.get("alice")).reattach_by_ms
        with vpn.when(trouble):
            del vpn.hook._watch._release_absent
            await until(lambda: vpn.node._runtime.machine.clock_ms > ends_ms + 5_000)
            await until(lambda: vpn.node.owns("alice"))
            assert now() < vpn.wall.deadline_ns and "release alice" not in vpn.calls()


async def test_a_client_that_returns_gets_no_release_after_its_attach(vpn):
    await vpn.node.attach("bob", binding=LAPTOP, create=True)
    with vpn.when("release-waits"):
        vpn.lists()
        (first,) = await until(lambda: [call for call in vpn.calls("begin") if call.startswith("release")])
        logins = {
            name: asyncio.create_task(vpn.node.attach(name, binding=PHONE, timeout_ms=30_000, create=True))
            for name in ("alice", "bob")
        }
        vpn.lists("up 1 alice", "up 2 bob")
        await more_lists(vpn, 1)
        assert not logins[first.removeprefix("release ")].done()
    await asyncio.gather(*logins.values())
    await more_lists(vpn)
    assert len(vpn.inputs("release")) == 1 and vpn.node.owns("alice") and vpn.node.owns("bob")


async def test_one_departed_client_that_cannot_be_released_holds_up_no_other(vpn, monkeypatch):
    release = vpn.hook._release

    async def fail_for_alice(session_id, session, **options):
        if session_id == "alice":
            raise program.HookError("made up")
        await release(session_id, session, **options)

    monkeypatch.setattr(vpn.hook, "_release", fail_for_alice)
    with vpn.when("list-fails"):
        await vpn.node.attach("bob", binding=LAPTOP, create=True)
        vpn.lists()
    await until(lambda: "release bob" in vpn.calls(), within_s=20)


async def test_a_crowd_that_has_left_is_released_a_few_at_a_time(vpn, monkeypatch):
    monkeypatch.setattr(absent, "ABSENT_MAX", 2)
    names, waiting, running = [f"client-{number}" for number in range(7)], [], asyncio.Lock()
    release = vpn.hook._release

    async def count_and_release(*arguments, **options):
        waiting.append(len(vpn.hook._absent.unreleased()))
        assert not running.locked(), "a move would wait behind several releases"
        async with running:
            await release(*arguments, **options)

    monkeypatch.setattr(vpn.hook, "_release", count_and_release)
    for name in names:
        await vpn.node.attach(name, binding=LAPTOP, create=True)
    await until(lambda: {f"release {name}" for name in names} <= set(vpn.calls()), within_s=20)
    assert len(waiting) == len(names) and max(waiting) <= 2 and vpn.node.owns("alice")


async def test_two_connections_are_released_if_the_hook_keeps_both(vpn):
    vpn.lists("up 1 alice", "up 2 alice")
    assert await why_detached(vpn) == "TWO_CONNECTIONS"
    [asked] = vpn.inputs("acquire")
    assert (asked["binding"]["transport_id"], asked["connections"]) == (PHONE.transport_id, ["1", "2"])
    await until(lambda: "several connections" in warnings(vpn))


async def test_the_vpn_gets_time_to_end_an_earlier_connection(vpn, monkeypatch):
    monkeypatch.setattr(watch, "REPLACE_MAX_S", 60)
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
    monkeypatch.setattr(program, "LIST_BYTES_MAX", 30)
    monkeypatch.setattr(program, "RELEASE_MAX_S", 0.5)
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
    await until(lambda: "release alice" in vpn.calls())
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
    assert calls == ["release"] * watch.CORRECTIONS_AT_ONCE
    assert len(vpn.node.status()["warnings"]) == watch.INCIDENTS_SHOWN_MAX
