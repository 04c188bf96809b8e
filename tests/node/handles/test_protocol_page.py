"""The page on the worker protocol lists exactly what a node accepts and sends, because workers are written from it."""

import re
from pathlib import Path

import pytest

from raftstore.node.workers.link import _FIELDS, _RELEASED_FIELDS
from tests.node.handles.bare_worker import Bare, bare
from tests.node.handles.rig import address
from tests.support.interfaces import opened

PAGE = (Path(__file__).parents[3] / "docs/reference/worker-protocol.md").read_text()
ACCEPTED = {op: fields - {"op", "id"} for op, fields in (_FIELDS | {"released": _RELEASED_FIELDS}).items()}
KEYS_OF_OTHERS = {"unreferenced": {"keep_alive"}}  # Its explanation mentions this key of `hello`.


def requests_on_the_page():
    """Return the cells "fields" and "response" of each request."""
    table = PAGE.partition("| `op` | fields | response |\n")[2].partition("\n\n")[0]
    return {op: cells for op, *cells in re.findall(r"^\| `(\w+)` \|(.*)\|(.*)\|$", table, re.MULTILINE)}


def keys_in(cell):
    """Return the names in a cell, without those of requests and events, which an explanation may mention."""
    return set(re.findall(r"`([a-z_]+)`", cell)) - {"id", "arrival", "notice", *ACCEPTED}


def test_the_page_lists_each_request():
    assert requests_on_the_page().keys() == ACCEPTED.keys()


@pytest.mark.parametrize("op", ACCEPTED)
def test_the_page_lists_the_keys_of_a_request(op):
    fields, _ = requests_on_the_page()[op]
    assert keys_in(fields) - KEYS_OF_OTHERS.get(op, set()) == ACCEPTED[op]


async def test_the_page_lists_the_keys_of_each_response():
    sent = {}

    async def ask(op, **fields):
        worker.tell(op, id=1, **fields)
        while "event" in (answer := await worker.read()):
            worker.tell("released", handle=answer["handle"])
        sent[op] = answer.keys() - {"id"}
        return answer

    alice = {"session_id": "alice"}
    async with opened("Node") as node, bare(node) as worker:
        for op in ("about", "one_by_one", "ping", "deadline", "drain"):
            await ask(op)
        await ask("notices", notice_ms=1)
        await ask("blocked", is_blocked=False)
        session = (await ask("login", **alice, binding=address()._asdict()))["session"]
        await ask("get", **alice)
        await ask("sessions")
        await ask("save", handle=1, value="")
        await ask("rebind", handle=1, binding=address()._asdict())
        await ask("unreferenced", handle=1)
        await ask("close", handle=1)
        await ask("reconnect", **alice, created_at_ms=session["created_at_ms"], binding=address()._asdict(), counter=1)
        await ask("logout", handle=2)
        await ask("end", **alice)
        await ask("cancel", call=1)
        await ask("leave")
    assert sent.keys() == ACCEPTED.keys() - {"hello", "released"}
    for op, keys in sent.items():
        _, response = requests_on_the_page()[op]
        assert keys <= set(re.findall(r"`(\w+)`", response)), op


async def test_the_hello_has_the_key_on_which_released_workers_rely():
    """Without `takes_seen`, a worker of 0.11.0 silently omits `seen` and `epoch`."""
    async with opened("Node") as node:
        worker = Bare()
        await worker.connect(node)
        answer = await worker.ask("hello")
        worker.writer.close()
    _, response = requests_on_the_page()["hello"]
    assert answer["takes_seen"] is True
    assert answer.keys() - {"id"} <= set(re.findall(r"`(\w+)`", response))
