"""`raftstore session explain` shows a session's last moves, and says which ones it could not find."""

import asyncio
import json

import pytest

from raftstore import Binding, SessionHost, local_cluster
from raftstore.audit import backwards
from raftstore.audit.read import Trail, list_files
from raftstore.client import Client, Forbidden
from raftstore.manage.audit import moves
from raftstore.members.cluster_map import HOLD_VARIABLE
from raftstore.ownership.records import ATTACHED
from raftstore.protocol import ops
from tests.cli.audit_rig import EVENING_MS, compress, event, write
from tests.support.fake_cluster import cli

BINDING = Binding("tunnel", "udp", "198.51.100.7:4500")


async def explained(nodes, *options):
    path = str(nodes["vpn-2"].config.base_dir / "cluster.conf")
    result = await asyncio.to_thread(cli, "session", "explain", "alice", "--node", "vpn-2", "--config", path, *options)
    assert result.exit_code == 0, result.output
    return result.stdout


def ways(found):
    return [(move["from"], move["to"], move["reason"]) for move in found["moves"]]


@pytest.mark.parametrize("level", ["5", "6"])
async def test_each_move_has_its_nodes_and_its_cause(level, monkeypatch):
    monkeypatch.setenv(HOLD_VARIABLE, level)
    async with local_cluster(3) as nodes:
        hosts = {name: SessionHost(node) for name, node in nodes.items()}
        await hosts["vpn-1"].login("alice", binding=BINDING)
        assert "It has never moved." in await explained(nodes)
        await hosts["vpn-2"].login("alice", binding=BINDING)
        handle = await hosts["vpn-3"].reconnect(await hosts["vpn-3"].get("alice"), binding=BINDING, counter=1)
        await handle.save(b"1")
        version = handle.session.state_version
        await nodes["vpn-3"].asked_by("bob").migrate("alice", expected_version=version, to="vpn-1")
        handle = await hosts["vpn-1"].reconnect(await hosts["vpn-1"].get("alice"), binding=BINDING, counter=2)
        session = handle.session
        nodes["vpn-1"].isolate({"vpn-2", "vpn-3"})
        await handle.wait_ended()
        await hosts["vpn-2"].reconnect(session, binding=BINDING, counter=3, timeout_ms=20_000)
        nodes["vpn-1"].isolate(set())
        found, text = json.loads(await explained(nodes, "-o", "json")), await explained(nodes)
    assert ways(found) == [
        ("vpn-1", "vpn-2", "NEW_LOGIN"),
        ("vpn-2", "vpn-3", "TRANSFER"),
        ("vpn-3", "vpn-1", "MIGRATION"),
        ("vpn-1", "vpn-2", "FAILOVER"),
    ]
    assert (found["moves_lacking"], found["owned_since_ms"]) == (None, found["moves"][-1]["wall_ms"])
    assert "vpn-3 handed it over (MIGRATION), asked by bob through vpn-3" in text
    assert "its client reconnected at vpn-2, and vpn-1 had no lease" in text


async def test_a_client_that_followed_a_notice_has_the_drain_as_its_cause():
    async with local_cluster(3) as nodes:
        notices = asyncio.Queue()
        hosts = {
            name: SessionHost(node, on_notice=lambda _, notice: notices.put_nowait(notice))
            for name, node in nodes.items()
        }
        first = await hosts["vpn-1"].login("alice", binding=BINDING)
        drain = asyncio.create_task(nodes["vpn-1"].drain())
        announced = (await notices.get()).node_id
        await first.save(b"1")
        await hosts[announced].reconnect(await hosts[announced].get("alice"), binding=BINDING, counter=1)
        await drain
        await nodes["vpn-1"].undrain()
        for counter, name in enumerate(["vpn-1", "vpn-2"], 2):
            await hosts[name].reconnect(await hosts[name].get("alice"), binding=BINDING, counter=counter)
        found = json.loads(await explained(nodes, "-o", "json"))
    assert [move["why"] for move in found["moves"]] == [
        f"its client reconnected at {announced} after vpn-1 began to drain",
        "its client reconnected at vpn-1",
        "its client reconnected at vpn-2",
    ]


def history(owners, saves=0):
    """Alice is at each of these nodes in turn, and saves there. The log index of each event is its version."""
    events = []
    for owner in owners:
        kind = "OwnerChanged" if events else "SessionCreated"
        events += [(kind, owner), *[("ValueChanged", owner)] * saves]
    return [
        [event(version, kind, "alice", owner, 1, ATTACHED, state_version=version, reason="FAILOVER")]
        for version, (kind, owner) in enumerate(events, 1)
    ]


@pytest.fixture
def explain(cluster):
    """Explain a session whose owner dates from log index 17, at a node that has its events only in files."""
    cluster.run("session", "create", "alice")
    return lambda: cluster.json("session", "explain", "alice", "--node", "vpn-1")


@pytest.fixture
def directory(cluster):
    return cluster.config.node("vpn-1").audit_dir


@pytest.mark.parametrize("is_compressed", [False, True])
def test_only_the_last_moves_are_shown(explain, directory, is_compressed):
    write(directory, history=history("abcdefghi", saves=1))
    if is_compressed:
        compress(directory)
    found = explain()
    assert ["".join(way[:2]) for way in ways(found)] == ["de", "ef", "fg", "gh", "hi"]
    assert (found["moves_lacking"], found["owned_since_ms"]) == (None, EVENING_MS + 17 * 60_000)


@pytest.mark.parametrize(
    ("notes", "is_named"),
    [
        ([("NodeDraining", "a")], True),
        ([("NodeDraining", "c")], False),
        ([("NodeDraining", "a"), ("NodeUndrained", "c")], True),
        ([("NodeDraining", "a"), ("NodeUndrained", "a")], False),
        ([("NodeDraining", "a"), ("NodeJoined", "a")], False),
        ([("NodeJoined", "a"), ("NodeDraining", "a")], True),
    ],
)
def test_only_a_standing_drain_of_the_previous_owner_is_named(explain, directory, notes, is_named):
    [roam] = history("ab", saves=14)[15]
    roam |= {"op": ops.take.number, "reason": "TRANSFER"}
    of_nodes = [event(16, kind, None, None, 0, 0, node=node) for kind, node in notes]
    write(directory, history=[*history("a", saves=14), of_nodes, [roam]])
    [move] = explain()["moves"]
    assert move["why"] == "its client reconnected at b" + " after a began to drain" * is_named


def test_no_move_is_guessed_across_a_gap(explain, directory):
    write(directory, skipped=[13], history=history("abcdefghi", saves=1))
    found = explain()
    assert ways(found) == [(None, "h", "FAILOVER"), ("h", "i", "FAILOVER")]
    assert found["moves_lacking"].startswith("Earlier moves are unknown. The audit trail of vpn-1 lacks")


def test_an_older_move_is_not_taken_for_the_last(explain, directory):
    write(directory, history=history("abc"))
    found = explain()
    assert (found["moves"], found["owned_since_ms"]) == ([], None)
    assert found["moves_lacking"].startswith("Its moves are unknown. The audit trail of vpn-1 lacks")


def test_a_node_without_files_still_answers(explain):
    found = explain()
    assert found["session"] and "it has no audit files" in found["moves_lacking"]


def test_a_caller_that_may_not_read_the_trail_still_gets_an_answer(explain, monkeypatch):
    async def refuse(self, *arguments, **options):
        raise Forbidden("this needs the role read")
        yield

    monkeypatch.setattr(Client, "events", refuse)
    found = explain()
    assert found["session"] and "You may not read the audit trail of vpn-1" in found["moves_lacking"]


@pytest.mark.parametrize("limit", ["BACKWARD_BYTES_MAX", "BACKWARD_MAX_S"])
def test_the_last_move_is_found_beyond_any_limit(explain, directory, monkeypatch, limit):
    write(directory, history=history("abc", saves=7) + history("z", saves=200)[24:])
    monkeypatch.setattr(backwards, limit, -1)
    found = explain()
    assert [move["to"] for move in found["moves"]] == ["c"]
    assert found["moves_lacking"].startswith("Earlier moves are unknown. The search has reached its limit.")


def test_events_in_memory_and_in_the_files_count_once(explain, directory, monkeypatch):
    write(directory, history=history("abc", saves=7))
    newest = list(backwards.events_back_from(Trail(list_files(directory)), "alice", 24))[:10]

    async def newest_events(node):
        return newest[::-1]

    monkeypatch.setattr(moves, "_newest_events", newest_events)
    found = explain()
    assert (ways(found), found["moves_lacking"]) == ([("a", "b", "FAILOVER"), ("b", "c", "FAILOVER")], None)


@pytest.mark.parametrize("block_bytes", [100, 1_000, 1 << 20])
def test_a_backward_search_loses_no_line_between_blocks(tmp_path, monkeypatch, block_bytes):
    write(tmp_path, history=history("a", saves=399), file_bytes_max=40_000)
    monkeypatch.setattr(backwards, "BLOCK_BYTES", block_bytes)
    found = backwards.events_back_from(Trail(list_files(tmp_path)), "alice", 333)
    assert [one["index"] for one in found] == list(range(333, 0, -1))
