"""`recover` carries over or names each file of the survivor's data directory."""

import asyncio
import re
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from raftstore import manage
from raftstore.manage.backup.recovery import CONFIRMATION
from raftstore.manage.backup.saving import stopped_node
from raftstore.manage.backup.survivor_files import ACCOUNTED_FOR
from raftstore.storage.last_values import read_last_values, write_last_values
from raftstore.system.disk import OsDisk
from tests.node.handles.rig import servers

NAMES = ["alice", "bob"]
ROOT = Path(__file__).parents[2]


@asynccontextmanager
async def survivor():
    """Yield the last node of a stopped cluster, which has kept two last values."""
    async with servers(on_release=lambda handle: b"last") as (*others, last):
        for name in NAMES:
            await last.login(name, value=b"first")
        for server in (*others, last):
            await server.node.stop()
        yield last.node


def directory_of(node):
    return node.config.node(node.node_id).data_dir


async def recover(node, *, end_sessions=False):
    """Return what the command has said, and the values with which the new cluster begins."""
    said = []
    options = {"confirm": CONFIRMATION, "end_sessions": end_sessions, "progress": said.append}
    await asyncio.to_thread(manage.recover_cluster, node.config, node.node_id, **options)
    with stopped_node(directory_of(node)) as found:
        return "\n".join(said), [found.machine.sessions[name].value for name in NAMES]


async def test_kept_sessions_begin_with_their_last_values():
    async with survivor() as node:
        assert {path.name for path in directory_of(node).iterdir()} <= ACCOUNTED_FOR.keys()
        said, values = await recover(node)
    assert values == [b"last", b"last"]
    assert "gets 2 last values" in said and "does not use" not in said


async def test_ended_sessions_get_no_last_values():
    async with survivor() as node:
        said, values = await recover(node, end_sessions=True)
    assert values == [None, None] and "end with their sessions" in said


async def test_an_outdated_last_value_is_counted_as_lost():
    async with survivor() as node:
        disk, directory = OsDisk(), str(directory_of(node))
        alice, bob = sorted(read_last_values(disk, directory))
        write_last_values(disk, directory, [alice._replace(epoch=alice.epoch - 1), bob])
        said, values = await recover(node)
    assert values == [b"first", b"last"] and "loses 1 last value" in said


async def test_a_damaged_file_of_last_values_is_named():
    async with survivor() as node:
        (directory_of(node) / "last_values").write_bytes(b"damaged")
        said, values = await recover(node)
    assert values == [b"first", b"first"] and "last_values is damaged" in said


async def test_an_unknown_file_is_named():
    async with survivor() as node:
        (directory_of(node) / "notes").touch()
        said, _ = await recover(node)
    assert "does not use these files, which stay in the old directory: notes." in said


def names_in_the_manual():
    table = (ROOT / "docs/reference/formats.md").read_text().partition("## Formats")[0]
    return {name for cell in re.findall(r"(?m)^\| (`.*?) \|", table) for name in re.findall(r"`([\w-]+)/?`", cell)}


def names_in_the_source():
    """Return each name that is a constant of the storage package, or that follows a data directory in a path."""
    stored = "".join(path.read_text() for path in (ROOT / "raftstore/storage").glob("*.py"))
    everything = "".join(path.read_text() for path in (ROOT / "raftstore").rglob("*.py"))
    return {
        *re.findall(r'(?m)^\w+_(?:NAME|MARK|FILE) = "([\w.-]+)"', stored),
        *re.findall(r'\{(?:self\._?)?directory\}/(\w[\w.-]*)["/]', stored),
        *re.findall(r'data_dir(?: / "|\}/)(\w[\w.-]*)["/]', everything),
    }


@pytest.mark.parametrize("names", [names_in_the_manual, names_in_the_source])
def test_each_kind_of_file_is_accounted_for(names):
    assert {"wal", "lock", "last_values"} <= names()
    assert not names() - ACCOUNTED_FOR.keys(), "decide in survivor_files.py what `recover` does with each"
