"""A node learns the release of each worker, and `raftstore status` names those that may be older than the node."""

import os

import pytest

from raftstore.manage.status.workers import about_older_workers
from raftstore.node import status
from raftstore.testing.waiting import until
from raftstore.version import __version__
from tests.node.handles.bare_worker import bare
from tests.support.interfaces import opened

PID = os.getpid()


def remarks(node):
    return list(about_older_workers("vpn-1", node.status()))


async def test_a_worker_of_an_older_release_is_named_until_it_disconnects():
    async with opened("Node") as node:
        async with bare(node) as worker:
            await worker.ask("about", release="0.9.1")
            assert remarks(node) == [
                f"vpn-1 runs {__version__}, but has 1 worker of release 0.9.1 (process {PID}). "
                "Finish that upgrade before the next one."
            ]
        await until(lambda: not remarks(node))


@pytest.mark.parametrize("release", [__version__, "0.100.0", None])
async def test_a_worker_that_is_not_behind_is_not_named(release):
    async with opened("Node") as node, bare(node) as worker:
        assert await worker.ask("about", release=release) == {"id": 1}
        await worker.ask("deadline")
        assert remarks(node) == []


async def test_a_silent_worker_is_of_unknown_release_once_it_asks_for_a_deadline():
    async with opened("Node") as node, bare(node) as worker:
        assert remarks(node) == []
        await worker.ask("deadline")
        (remark,) = remarks(node)
        assert remark.startswith(f"vpn-1 has 1 worker of unknown release (process {PID}).")
        await worker.ask("about")
        assert remarks(node) == []


async def test_workers_beyond_the_limit_are_only_counted(monkeypatch):
    monkeypatch.setattr(status, "WORKER_PIDS_SHOWN", 0)
    async with opened("Node") as node, bare(node) as first, bare(node) as second:
        for worker in (first, second):
            await worker.ask("about", release="0.9.1")
        assert node.status()["worker_releases"] == [{"release": "0.9.1", "count": 2, "pids": []}]


@pytest.mark.parametrize("release", ["", "0.9\n", "1" * 65, 12])
async def test_a_malformed_release_is_refused(release):
    async with opened("Node") as node, bare(node) as worker:
        assert (await worker.ask("about", release=release))["error"]["field"] == "release"
        assert node.status()["worker_releases"] == []
