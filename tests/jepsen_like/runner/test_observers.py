"""Tests of what the observers of a real run record."""

import asyncio
from types import SimpleNamespace

from jepsen_like import history
from jepsen_like.load import Load, Recorder
from jepsen_like.workloads.catalogue import OWNERSHIP

ROLE = {"term": 1, "role": "leader"}


async def watch_once(tmp_path, status):
    """Return the events for one status, and when the node was working on it."""
    recorder = Recorder(tmp_path / "history.jsonl")
    moments = []

    async def answer(_node):
        moments.append(recorder.now_ns())
        await asyncio.sleep(0.001)
        load.stop()
        return status

    load = Load(SimpleNamespace(status=answer), OWNERSHIP, recorder, caller=None, seed=0)
    await load.watch("n1")
    recorder.close()
    return history.load(tmp_path / "history.jsonl").events, moments[0]


async def test_a_lease_is_dated_from_before_the_request(tmp_path):
    status = ROLE | {"lease_remaining_ms": 1_500, "incarnation": "0a", "event_seq": 7}
    (lease, _role), working_ns = await watch_once(tmp_path, status)
    assert lease["value"].pop("asked") <= working_ns < lease["time"]
    assert (lease["f"], lease["node"]) == ("lease", "n1")
    assert lease["value"] == {"remaining_ms": 1_500, "incarnation": "0a", "event_seq": 7}


async def test_a_node_of_the_stock_library_has_no_lease_recorded(tmp_path):
    events, _ = await watch_once(tmp_path, ROLE)
    assert [event["f"] for event in events] == ["role"]
