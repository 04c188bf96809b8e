"""Which gateway serves each client, and what happens when a gateway is unhealthy, fails or stops."""

import asyncio
from itertools import chain, repeat
from unittest.mock import DEFAULT, AsyncMock

import pytest

from raftstore import Binding, Reason, Session, SessionState, Unavailable, local_cluster
from raftstore.gateway import engine, health, installed, reconciler
from raftstore.host import dispatch
from raftstore.node import gateway_api
from raftstore.protocol.gateway_names import ASLEEP, NOWHERE
from raftstore.status import DroppedPacket
from raftstore.testing.waiting import until
from tests.support.data_path import (
    TIMING,
    DataPath,
    carrier,
    change,
    cut_off,
    end,
    gateways,
    is_healthy,
    live,
    names_for,
    serve,
    until_session,
)

# --- the life of a client --------------------------------------------------------------------------------------------


async def test_a_client_in_the_table_is_served_before_it_has_sent_anything() -> None:
    """Its session is bound, and renewed for as long as the client is in the table. Then it ends."""
    async with gateways(3, sessions={"ttl_default_ms": 3_000, "ttl_max_ms": 3_000}) as paths:
        await change(paths[0].node, {"client/alice": b"key"})
        await until(lambda: carrier(paths))
        owner = carrier(paths)
        assert owner is not None
        first = await owner.node.get("alice")
        assert first.binding == NOWHERE
        heard = Binding("gateway", "udp", "198.51.100.7:1")
        await until_session(owner, "alice", lambda session: session.binding == heard)
        await until_session(owner, "alice", lambda session: session.expires_at_ms > first.expires_at_ms)
        await change(paths[0].node, {"client/alice": None})
        await until(lambda: not owner.kernel)
        await until_session(owner, "alice", lambda session: session.state is SessionState.TERMINATED)


async def test_an_invalid_name_in_the_table_affects_no_other_client() -> None:
    """One entry has the key "client/", so its client has no name and cannot have a session."""
    async with gateways(1) as (path,):
        await change(path.node, {"client/": b""})
        await serve([path], "alice")


async def test_a_client_that_arrives_during_an_election_does_not_wait_for_a_sweep(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """This happens when the leader is drained and then stopped. The next sweep could be a second away."""
    async with gateways(3) as paths:
        first, second, _ = paths
        (name,) = names_for(paths, "vpn-1")
        await serve(paths, name)
        session = await until_session(first, name, lambda session: session.binding != NOWHERE)
        await until(lambda: second.engine.table.is_settled(name))
        second.may_look.clear()  # This stops its sweeps.
        refusals = [Unavailable(Reason.NO_QUORUM, "an election is under way")] * 3
        resume = AsyncMock(wraps=second.node.resume, side_effect=chain(refusals, repeat(DEFAULT)))
        monkeypatch.setattr(second.node, "resume", resume)
        await first.node.migrate(name, expected_version=session.state_version, to="vpn-2")
        await until(lambda: name in second.kernel)
        assert resume.await_count > len(refusals)


async def test_the_next_owner_starts_only_after_the_previous_one_has_stopped() -> None:
    """A client is moved while it is being set up. The setup finishes first, and then the client is released."""
    async with gateways(2 + 1) as paths:
        first, second, _ = paths
        (name,) = names_for(paths, "vpn-1")
        first.may_carry.clear()
        await change(first.node, {f"client/{name}": b"key"})
        await until(lambda: first.busy)
        version = (await first.node.get(name)).state_version
        move = asyncio.create_task(first.node.migrate(name, expected_version=version, to="vpn-2"))
        await until(lambda: not first.node.owns(name))
        first.may_carry.set()
        await move
        await until(lambda: carrier(paths, name) is second)
        assert first.calls == [name, name] and not first.kernel


async def test_a_slow_release_finishes_before_the_client_is_served_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The node stops waiting and keeps the session. The data path is still working on the release."""
    monkeypatch.setattr(dispatch, "RELEASE_MAX_S", 0.1)
    async with gateways(3, timing={**TIMING, "lease_ttl_ms": 5_000}) as paths:
        await serve(paths, "alice")
        owner = carrier(paths)
        assert owner is not None
        other = next(path.node.node_id for path in paths if path is not owner)
        owner.may_release.clear()
        version = (await owner.node.get("alice")).state_version
        with pytest.raises(Unavailable, match="NOT_RELEASED"):
            await owner.node.migrate("alice", expected_version=version, to=other)
        await until(lambda: owner.node.owns("alice"))
        owner.may_release.set()
        await until(lambda: len(owner.calls) == 3 and carrier(paths) is owner)


@pytest.mark.parametrize("ending", ["operator", "new key"])
async def test_a_client_whose_session_has_ended_gets_a_new_one(ending: str) -> None:
    async with gateways(3) as paths:
        (name,) = names_for(paths, "vpn-1")
        await serve(paths, name)
        session = await until_session(paths[0], name, lambda session: session.binding != NOWHERE)
        await paths[0].node.migrate(name, expected_version=session.state_version, to="vpn-2")
        await until(lambda: any(client.remote for client in paths[1].installed.values()))
        if ending == "operator":
            await end(paths[0].node, name)
        else:
            await change(paths[0].node, {f"client/{name}": b"new"})
        await until(lambda: len(paths[1].calls) > 2)  # added, removed and added again
        assert carrier(paths, name) is paths[1]
        assert paths[1].places == ["198.51.100.7:1"] * 2  # The handshake goes to its last endpoint.
        assert ending == "operator" or [path.keys[name] for path in paths if path.kernel] == [b"new"]


async def test_a_renamed_client_waits_for_its_previous_gateway() -> None:
    """That gateway is cut off, so it misses the client's removal and serves it until its lease expires."""
    async with gateways(3, timing={**TIMING, "lease_ttl_ms": 2_000}) as paths:
        leader = paths[0].node.status()["leader"]
        lost = next(path for path in paths if path.node.node_id != leader)
        other = next(path for path in paths if path is not lost)
        (name,), (new_name,) = names_for(paths, lost.node.node_id), names_for(paths, other.node.node_id)
        await serve(paths, name)
        cut_off(paths, lost)
        await change(other.node, {f"client/{name}": None, f"client/{new_name}": name.encode()})
        await until(lambda: new_name in other.kernel)  # The data path records any double service.


# --- health ----------------------------------------------------------------------------------------------------------


async def test_a_gateway_that_its_clients_cannot_reach_hands_them_over(monkeypatch: pytest.MonkeyPatch) -> None:
    """Once it is healthy again, it stays empty."""
    monkeypatch.setattr(gateway_api, "HEALTHY_FOR_MS", 0)
    async with gateways(3) as paths:
        await serve(paths, "alice")
        owner = carrier(paths)
        assert owner is not None
        owner.trouble = "the cable is cut"
        await until(lambda: carrier(paths) not in (None, owner))
        calls, owner.trouble = len(owner.calls), None
        await until(lambda: all(is_healthy(path, owner) for path in paths))
        assert carrier(paths) not in (None, owner) and len(owner.calls) == calls


@pytest.mark.parametrize("others", ["ill", "not well for long"])
async def test_a_gateway_keeps_its_clients_if_no_other_one_is_healthy(
    others: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gateway_api, "HEALTHY_FOR_MS", 0 if others == "ill" else 10**9)
    async with gateways(3) as paths:
        await serve(paths, "alice")
        owner = carrier(paths)
        assert owner is not None
        for path in sorted(paths, key=lambda path: path is owner) if others == "ill" else [owner]:
            path.trouble = "the cable is cut"
            await until(lambda path=path: not is_healthy(owner, path))  # type: ignore[misc]
        await owner.engine.reconciler.reconcile_all()
        await until_session(owner, "alice", lambda session: owner.next_step("alice", session) is None)
        assert carrier(paths) is owner and set(owner.calls) == {"alice"} and len(owner.calls) == 1


async def test_the_silence_of_a_sleeping_client_says_nothing_about_a_gateway() -> None:
    """Its previous gateway has not heard from it for a long time, and passes that on to the next one."""
    async with gateways(3) as paths:
        first, second, _ = paths
        (name,) = names_for(paths, "vpn-1")
        await serve(paths, name)
        await until_session(first, name, lambda session: session.binding != NOWHERE)
        first.kernel[name], second.hears = None, False
        asleep = await until_session(first, name, lambda s: s.binding is not None and s.binding[0] == ASLEEP)
        await first.node.migrate(name, expected_version=asleep.state_version, to="vpn-2")
        await until(lambda: carrier(paths, name) is second and name in second.installed)
        assert not second.installed[name].handshake_started_ns  # So it expects no answer from this client.
        second.kernel[name] = "198.51.100.7:2"
        await until_session(second, name, lambda session: session.binding == ("gateway", "udp", "198.51.100.7:2"))


async def test_the_status_reports_the_last_move_of_a_few_clients(monkeypatch: pytest.MonkeyPatch) -> None:
    """There may be thousands. The most recent arrivals are the most useful."""
    monkeypatch.setattr(engine, "SHOWN_MAX", 1)
    async with gateways(3, takeover="auto") as paths:
        names = names_for(paths, "vpn-1", 2)
        await serve(paths, *names)
        for name in names:
            await until_session(paths[0], name, lambda session: session.binding != NOWHERE)
        cut_off(paths, paths[0])
        await until(lambda: all(carrier(paths[1:], name) for name in names))
        shown = [path.node.status()["clients"] for path in paths[1:]]
        assert [len(each) for each in shown] == [min(1, len(path.kernel)) for path in paths[1:]]
        await until(lambda: all("silent_s" in c.notes for path in paths[1:] for c in path.installed.values()))


async def test_the_status_prefers_the_clients_that_are_in_use(monkeypatch: pytest.MonkeyPatch) -> None:
    """One that was added long ago may be the only one with a tunnel."""
    monkeypatch.setattr(engine, "SHOWN_MAX", 2)
    async with gateways(1) as paths:
        in_use, idle, unseen, new = names = names_for(paths, "vpn-1", 4)
        await serve(paths, *names)
        notes = {name: client.notes for name, client in paths[0].installed.items()}
        notes[in_use] |= {"arrived_at": 1_000, "last_handshake": 8_900}
        notes[idle] |= {"arrived_at": 2_000, "last_handshake": 5_000}
        notes[unseen] |= {"arrived_at": 3_000, "last_handshake": 0}
        notes[new] |= {"arrived_at": 9_000, "last_handshake": 0}
        assert paths[0].node.status()["clients"].keys() == {in_use, new}
        monkeypatch.setattr(engine, "SHOWN_MAX", 1)
        assert paths[0].node.status()["clients"].keys() == {in_use}


async def test_the_status_of_a_crowd_has_the_client_that_gets_nowhere(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(engine, "SHOWN_MAX", 1)
    async with gateways(1) as paths:
        refused, content = names = names_for(paths, "vpn-1", 2)
        await serve(paths, *names)
        notes = {name: client.notes for name, client in paths[0].installed.items()}
        last = DroppedPacket(at=9_000, destination="10.0.0.20:22/tcp", cause="access_list")
        notes[refused] |= {"arrived_at": 1_000, "last_handshake": 8_900, "last_dropped": last}
        notes[content] |= {"arrived_at": 1_000, "last_handshake": 8_990}
        assert paths[0].node.status()["clients"].keys() == {refused}


# --- faults ----------------------------------------------------------------------------------------------------------


async def test_a_client_is_released_even_if_its_node_has_just_lost_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """The node's event loop was blocked briefly, so the node acts for no session. Its gate is still open."""
    async with gateways(3, timing={**TIMING, "lease_ttl_ms": 3_000}) as paths:
        await serve(paths, "alice")
        owner = carrier(paths)
        assert owner is not None
        other = next(path for path in paths if path is not owner)
        monkeypatch.setattr(reconciler, "GUARD_S", 3_600)  # Keep the gateway from rebinding the session.
        runtime = owner.node._runtime
        owner.node._bridge.call(runtime.owned.fence)

        async def migrated() -> Session:
            version = (await owner.node.get("alice")).state_version
            return await owner.node.migrate("alice", expected_version=version, to=other.node.node_id)

        await until(migrated, "the lease is renewed", forgiven=(Unavailable,))
        await until(lambda: "alice" in other.kernel)
        assert carrier(paths) is other


async def test_a_partially_set_up_client_is_set_up_again() -> None:
    """The data path already has the client, so everything appears to be fine."""
    async with gateways(1) as (path,):
        path.fails_after = 1
        await change(path.node, {"client/alice": b"key"})
        await until(lambda: path.calls.count("alice") == 3)  # It is set up, removed and set up again.
        assert carrier([path]) is path


@pytest.mark.parametrize("others", ["work", "fail"])
async def test_a_client_that_cannot_be_set_up_goes_to_each_other_gateway_once(
    others: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gateway_api, "HEALTHY_FOR_MS", 0)
    async with gateways(3) as paths:
        (name,) = names_for(paths, "vpn-1")
        for path in paths if others == "fail" else paths[:1]:
            path.fails_after = 10**9
        await change(paths[0].node, {f"client/{name}": b"key"})
        if others == "work":
            await until(lambda: carrier(paths[1:], name))
            return
        await until(lambda: all(name in path.calls for path in paths))
        last = await until_session(paths[0], name, lambda session: session.state is SessionState.ATTACHED)
        owner = next(path for path in paths if path.node.node_id == last.owner)
        tries = len(owner.calls)
        await until(lambda: len(owner.calls) > tries + 8)
        assert (await owner.node.get(name)).epoch == last.epoch
        assert owner.node.status()["clients"] == {name: {"problem": "the client has no route"}}
        owner.fails_after = 0
        await until(lambda: carrier(paths, name) is owner and "problem" not in owner.node.status()["clients"][name])


@pytest.mark.parametrize("without_gate", ["", "vpn-1"])
async def test_a_device_is_prepared_again_until_it_works(without_gate: str) -> None:
    async with gateways(1, without_gate=without_gate) as (path,):
        path.wall.attached = path.works = False
        path.preparations_that_fail = 2
        path.kernel.clear()
        await until(lambda: path.works)
        await serve([path], "alice")


async def test_a_gateway_without_a_gate_does_not_say_goodbye_until_its_data_path_is_empty() -> None:
    """The node no longer acts for the client, so it cannot request its release."""
    async with gateways(3, without_gate="vpn-3") as paths:
        lost = paths[2]
        lost.may_release.clear()
        lost.kernel["peer x"] = None
        await until(lambda: "peer x" in lost.busy)
        stop = asyncio.create_task(lost.stop())
        await until(lambda: not live(paths[0], "vpn-3"))
        (row,) = (row for row in paths[0].node.status()["nodes"] if row["node"] == "vpn-3")
        assert not row["left"]
        lost.may_release.set()
        await stop


async def test_a_gateway_that_cannot_start_does_not_say_goodbye() -> None:
    """An earlier process may have left clients in the data path, and without a gate they stay there."""
    async with local_cluster(3) as nodes:
        path = DataPath(nodes["vpn-1"], [], has_gate=False)
        path.preparations_that_fail = 1
        with pytest.raises(OSError, match="the device is busy"):
            await path.start()
        await path.node.stop()
        await nodes["vpn-2"].read_table()  # The node has now applied everything committed before this read.
        (row,) = (row for row in nodes["vpn-2"].status()["nodes"] if row["node"] == "vpn-1")
        assert not row["left"]


async def test_a_gateway_whose_data_path_hangs_gives_its_clients_away(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gateway_api, "HEALTHY_FOR_MS", 0)
    monkeypatch.setattr(health, "STALLED_POLLS_MAX", 10)
    async with gateways(3, takeover="auto") as paths:
        await serve(paths, "alice")
        owner = carrier(paths)
        assert owner is not None
        owner.may_release.clear()
        owner.may_look.clear()
        assert "does not answer" in await owner.wait_failed()
        others = [path for path in paths if path is not owner]
        await until(lambda: carrier(others))


async def test_a_client_that_comes_back_from_a_lost_gateway_gets_a_handshake() -> None:
    """This gateway was cut off, and another one took the client over and died. The old session keys are useless."""
    async with gateways(1) as (path,):
        await serve([path], "alice")
        session = await path.node.get("alice")
        # Pretend that all of that happened between two polls.
        path.node._runtime.application.assigned(session._replace(epoch=session.epoch + 2), taken_over=True)
        await until(lambda: len(path.calls) == 3 and carrier([path]))  # added, removed and added again


async def test_a_client_whose_setup_hangs_goes_to_another_gateway(monkeypatch: pytest.MonkeyPatch) -> None:
    """The rest of the data path works. The client could not even be moved, because its setup must finish first."""
    monkeypatch.setattr(gateway_api, "HEALTHY_FOR_MS", 0)
    monkeypatch.setattr(installed, "CARRY_MAX_S", 0.1)
    async with gateways(3) as paths:
        (name,) = names_for(paths, "vpn-1")
        paths[0].may_carry.clear()
        await change(paths[0].node, {f"client/{name}": b"key"})
        await until(lambda: carrier(paths[1:], name))


async def test_an_operator_order_also_frees_clients_whose_sessions_have_ended() -> None:
    """Only the operator can know that the lost gateway, which has no gate, has stopped."""
    async with gateways(3, without_gate="vpn-3") as paths:
        (name,), gone = names_for(paths, "vpn-3"), asyncio.Event()
        await serve(paths, name)
        paths[0].node.on_node_gone(lambda _: gone.set())
        cut_off(paths, paths[2])
        await end(paths[0].node, name)
        paths[2].kernel.clear()  # The operator has stopped it.
        await gone.wait()
        await paths[0].node.failover_all("vpn-3")
        await until(lambda: carrier(paths[:2], name))


async def test_an_unhealthy_gateway_gets_no_clients_from_a_lost_one() -> None:
    async with gateways(3, takeover="auto") as paths:
        names = names_for(paths, "vpn-1", 8)
        await serve(paths, *names)
        paths[1].trouble = "the cable is cut"
        await until(lambda: not is_healthy(paths[2], paths[1]))
        cut_off(paths, paths[0])
        await until(lambda: all(carrier(paths[1:], name) for name in names))
        assert not paths[1].calls
