"""The API of the node itself: status, health, drain, leadership, outcomes, audit stream and metrics."""

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from raftstore.client import Client, NoAnswer
from raftstore.errors import Unavailable
from raftstore.node.http import audit_stream
from raftstore.testing.waiting import until
from raftstore.types import OpId, Reason
from tests.support.fake_node import FakeNode
from tests.support.serving import Served, serving


async def test_status_names_the_leader(tmp_path: Path) -> None:
    """The API returns the node's own status."""
    async with serving(tmp_path) as served:
        status, body = await served.call("GET", "/v1/status")
        assert (status, body["leader"], body["term"], body["quorum"]) == (200, "vpn-1", 7, True)


async def test_drain_failover_and_leader_transfer(tmp_path: Path) -> None:
    """These requests act on the node that receives them and return the result."""
    async with serving(tmp_path) as served:
        answer = await served.call("POST", "/v1/node/drain")
        assert answer == (
            200,
            {"outcome": "drained", "moved": 0, "failed": 0, "remaining": 0, "last_problem": None},
        )
        assert served.node.drained
        assert await served.call("POST", "/v1/node/undrain") == (200, {"outcome": "undrained"})
        assert not served.node.drained
        assert (await served.call("POST", "/v1/node/drain", {"force": "yes"}))[1]["field"] == "force"
        answer = await served.call("POST", "/v1/leader/transfer", {"to": "vpn-3"})
        assert answer == (200, {"outcome": "transferred", "leader": "vpn-3"})
        assert (await served.call("POST", "/v1/leader/transfer", {"to": 3}))[1]["field"] == "to"
        served.node.taken_over = {"taken": {"vpn-1": 3}, "refused": 0, "last_problem": None}
        answer = await served.call("POST", "/v1/failover", {"owner": "vpn-3"})
        assert answer == (200, {"outcome": "taken over", **served.node.taken_over})
        assert (await served.call("POST", "/v1/failover"))[1]["field"] == "owner"
        served.node.failure = Unavailable(Reason.NO_QUORUM)
        assert (await served.call("POST", "/v1/node/drain", {}))[0] == 503


async def test_one_caller_at_a_time_reads_a_snapshot(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Reading a snapshot costs the node memory. A second reader is refused before the first byte."""
    monkeypatch.setattr("raftstore.node.http.server.SHUTDOWN_TIMEOUT_S", 0.01)
    async with serving(tmp_path) as served:
        served.node.failure = Unavailable(Reason.NO_QUORUM)
        assert (await served.call("GET", "/v1/snapshot"))[0] == 503
        served.node.failure = None
        async with served.http.get("http://node/v1/snapshot?consistency=local") as reading:
            assert await reading.content.readany() == b"local"
            assert (await served.call("GET", "/v1/snapshot"))[1]["reason"] == "OVERLOADED"
            served.node.add_event()
            assert await reading.content.read() == b""
        async with served.http.get("http://node/v1/snapshot") as reading:
            assert await reading.content.readany() == b"linearizable"


async def test_values_of_the_table_are_base64(tmp_path: Path) -> None:
    """Anything else is refused with an error that names the field, and changes nothing."""
    async with serving(tmp_path) as served:
        answer = await served.call("POST", "/v1/table", {"expected_version": 0, "changes": {"a": "/w==", "b": None}})
        assert answer == (200, {"version": 1})
        answer = await served.call("GET", "/v1/table")
        assert answer == (200, {"version": 1, "entries": {"a": "/w=="}, "next": None})
        for changes in ({"a": "no base64"}, {"a": 7}, ["a"], None):
            answer = await served.call("POST", "/v1/table", {"expected_version": 1, "changes": changes})
            assert (answer[0], answer[1]["field"]) == (400, "changes")
        assert served.node.shared_table.version == 1


async def test_the_outcome_of_an_operation_can_be_queried_later(tmp_path: Path) -> None:
    """The caller passes the operation id. An id that this node never issued gives 404, and a malformed one 400."""
    async with serving(tmp_path) as served:
        served.node.outcomes[OpId("vpn-1", 0xA1, 7)] = {"outcome": "committed", "reason": None, "session": None}
        status, body = await served.call("GET", "/v1/ops/vpn-1:00000000000000a1:7")
        assert (status, body["outcome"]) == (200, "committed")
        assert (await served.call("GET", "/v1/ops/vpn-1:00000000000000a1:8"))[0] == 404
        assert (await served.call("GET", "/v1/ops/x"))[1]["field"] == "op_id"


async def test_liveness_never_depends_on_quorum(tmp_path: Path) -> None:
    """Without a quorum a node is alive but not ready, and it says which check failed."""
    async with serving(tmp_path) as served:
        assert await served.text("/livez") == (200, "ok\n")
        assert await served.text("/readyz") == (200, "ok\n")
        assert await served.text("/readyz?verbose") == (200, "[+]quorum leader vpn-1\n[+]lease\nok\n")
        served.node.is_ready = False
        assert (await served.text("/livez"))[0] == 200
        assert await served.text("/readyz") == (503, "[-]quorum no leader\n[+]lease\nnot ok\n")


async def test_unknown_paths_and_methods_are_answered_in_json(tmp_path: Path) -> None:
    """404 and 405 responses have the same form as other errors."""
    async with serving(tmp_path) as served:
        for method, path, status, field in (
            ("GET", "/nothing", 404, "path"),
            ("GET", "/v1/sessions/a/b/c", 404, "path"),
            ("POST", "/v1/sessions/s/steal", 404, "path"),
            ("DELETE", "/v1/sessions/s", 405, "method"),
            ("GET", "/v1/node/drain", 405, "method"),
        ):
            answer = await served.call(method, path)
            assert (answer[0], answer[1]["field"]) == (status, field), path


async def test_the_route_that_cuts_links_exists_only_when_enabled(tmp_path: Path) -> None:
    """The path exists only if the server was started with `debug_faults`."""
    async with serving(tmp_path) as served:
        assert (await served.call("POST", "/v1/debug/isolate", {"peers": ["vpn-2"]}))[0] == 404
    async with serving(tmp_path, debug_faults=True) as served:
        assert (await served.call("POST", "/v1/debug/isolate", {"peers": ["vpn-2"]}))[0] == 200
        assert served.node.isolated == ["vpn-2"]
        assert (await served.call("POST", "/v1/debug/isolate", {"peers": ["vpn-2", 3]}))[1]["field"] == "peers[1]"
        assert (await served.call("POST", "/v1/debug/isolate", {}))[1]["field"] == "peers"


# ---- audit


async def lines(served: Served, query: str) -> list[dict[str, Any]]:
    async with served.http.get(f"http://node/v1/audit{query}") as response:
        assert response.headers["Content-Type"] == "application/x-ndjson"
        return [json.loads(line) async for line in response.content]


async def test_audit_ends_at_the_newest_event(tmp_path: Path) -> None:
    """Without `follow` the stream ends after the newest event."""
    async with serving(tmp_path) as served:
        assert await lines(served, "") == []
        for _ in range(3):
            served.node.add_event()
        assert [e["number"] for e in await lines(served, "")] == [1, 2, 3]
        assert [e["number"] for e in await lines(served, "?after=2")] == [3]
        assert await lines(served, "?after=3") == []
        assert await lines(served, "?after=99") == []


async def test_audit_ends_with_a_gap_that_reaches_the_newest_event(tmp_path: Path) -> None:
    """One line for a gap covers all event numbers in it."""
    async with serving(tmp_path) as served:
        served.node.add_event(event="AuditGap", **{"from": 1, "to": 5, "number": 5})
        served.node.extra_status = {"event_seq": 5}
        assert len(await lines(served, "")) == 1


async def test_audit_does_not_wait_forever_for_events_not_on_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The stream waits only a bounded time for events that are not readable yet, and then fails."""
    monkeypatch.setattr(audit_stream, "QUIET_MAX_S", 0.02)
    async with serving(tmp_path) as served:
        served.node.add_event()
        served.node.extra_status = {"event_seq": 2}
        with pytest.raises(aiohttp.ClientPayloadError):
            await lines(served, "")


@pytest.mark.parametrize("cause", ["server stops", "node stops", "disk fails"])
async def test_a_client_is_told_that_the_trail_is_incomplete(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, cause: str
) -> None:
    has_arrived = asyncio.Event()

    async def events(_after: int) -> AsyncIterator[dict[str, Any]]:
        yield {"number": 1}
        await has_arrived.wait()
        if cause == "server stops":
            await asyncio.Event().wait()
        raise Unavailable(Reason.NODE_STOPPING) if cause == "node stops" else OSError("the disk is broken")

    async with serving(tmp_path) as served, Client(f"unix:{served.path}") as client:
        monkeypatch.setattr(served.node, "events", events)
        served.node.extra_status = {"event_seq": 2}
        stream = client.events(follow=False)
        assert await anext(stream) == {"number": 1}
        has_arrived.set()
        if cause == "server stops":
            await served.server.stop()
        with pytest.raises(NoAnswer):
            await anext(stream)


async def test_followers_get_events_as_they_come_and_leak_nothing(tmp_path: Path) -> None:
    """The server notices that a follower has disconnected, even if no event arrives."""
    async with serving(tmp_path) as served:
        async with served.http.get("http://node/v1/audit?follow=1") as response:
            for number in (1, 2):
                served.node.add_event()
                assert json.loads(await response.content.readline())["number"] == number
            response.close()
        await until(lambda: served.node.readers == 0)
        await until(lambda: served.server.connections == 0)


async def test_followers_are_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A stream over the limit gets OVERLOADED, and the others continue."""
    monkeypatch.setattr(audit_stream, "READERS_MAX", 1)
    async with serving(tmp_path) as served:
        served.node.add_event()
        async with served.http.get("http://node/v1/audit?follow=1") as response:
            await response.content.readline()
            status, body = await served.call("GET", "/v1/audit")
            assert (status, body["reason"]) == (503, "OVERLOADED")
            response.close()


async def test_a_follower_that_reads_nothing_is_cut_off(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A follower that stops reading costs a bounded buffer for a bounded time."""
    monkeypatch.setattr(audit_stream, "READER_STALL_MAX_S", 0.05)
    node = FakeNode()
    for _ in range(50):
        node.add_event(detail="x" * 100_000)
    async with serving(tmp_path, node) as served:
        _, writer = await asyncio.open_unix_connection(str(served.path), limit=1)
        writer.write(b"GET /v1/audit?follow=1 HTTP/1.1\r\nHost: x\r\n\r\n")
        await until(lambda: node.readers == 1)
        await until(lambda: node.readers == 0)
        writer.close()


async def test_the_server_stops_while_followers_wait(tmp_path: Path) -> None:
    """A follower does not delay the server's shutdown. Its stream just ends."""
    async with serving(tmp_path) as served:
        served.node.add_event()
        async with served.http.get("http://node/v1/audit?follow=1") as response:
            await response.content.readline()
            await asyncio.wait_for(served.server.stop(), 2)
            assert await response.content.read() == b""
        assert not served.path.exists()


# ---- metrics


async def test_metrics_show_the_node_and_the_api(tmp_path: Path) -> None:
    """Metrics use base units and labels, and leave out unknown values."""
    async with serving(tmp_path) as served:
        await served.call("POST", "/v1/sessions/s/create", {})
        await served.call("GET", "/v1/sessions/none")
        status, page = await served.text("/metrics")
    assert status == 200
    for line in (
        "raftstore_term 7.0",
        "raftstore_quorum 1.0",
        "raftstore_lease_remaining_seconds 2.5",
        'raftstore_role{role="leader"} 1.0',
        'raftstore_role{role="follower"} 0.0',
        'raftstore_node_info{cluster="test",incarnation="00000000000000a1",node="vpn-1"} 1.0',
        'raftstore_ops_total{op="create",outcome="SESSION_EXISTS"} 1.0',
        "raftstore_fenced_total 2.0",
        "raftstore_pending_ops 4.0",
        'raftstore_peer_connected{peer="vpn-3"} 0.0',
        'raftstore_peer_last_contact_seconds{peer="vpn-2"} 0.012',
        'raftstore_commit_seconds_bucket{le="0.01"} 7.0',
        'raftstore_commit_seconds_bucket{le="+Inf"} 8.0',
        "raftstore_commit_seconds_count 8.0",
        'raftstore_api_requests_total{route="/v1/sessions/{session_id}/create",status="200"} 1.0',
        'raftstore_api_requests_total{route="/v1/sessions/{session_id}",status="404"} 1.0',
    ):
        assert line in page.splitlines(), line
    assert 'raftstore_peer_lag_entries{peer="vpn-3"}' not in page


async def test_a_new_counter_appears_without_a_code_change(tmp_path: Path) -> None:
    """A value that the node does not know is left out."""
    async with serving(tmp_path) as served:
        served.node.extra_status = {
            "counters": {"new_thing": 1, "link:HELLO_REFUSED.WRONG_CLUSTER": 1},
            "lease_remaining_ms": None,
        }
        status, page = await served.text("/metrics")
    assert status == 200
    assert "raftstore_new_thing_total 1.0" in page
    assert 'raftstore_link_total{event="HELLO_REFUSED.WRONG_CLUSTER"} 1.0' in page
    assert "raftstore_lease_remaining_seconds" not in page
