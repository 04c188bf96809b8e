"""`check --reattach` sends a client back that has lost its binding, and still convicts a server that does not serve."""

import asyncio
import time
from itertools import repeat
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from jepsen_like.check.nodes import client, run
from jepsen_like.check.nodes.story import UNSERVED, Broken
from jepsen_like.check.user_code import CouldNotCheck
from raftstore import Session, SessionState

NODE_IDS = ("vpn-1", "vpn-2")


class Site:
    """The nodes and the probe of one client. After each `attach` the next of the `mishaps` happens, if any is left."""

    node_ids = NODE_IDS
    lease_ms = 1_200
    address = str

    def __init__(self, mishaps):
        self.attaches = 0
        self._mishaps = iter(mishaps)
        self._fenced_ms = dict.fromkeys(NODE_IDS, 0)  # long ago
        self.close = AsyncMock()

    async def attach(self, node):
        self.attaches += 1
        self._owner = self._serving = node
        self._state = SessionState.ATTACHED
        if mishap := next(self._mishaps, None):
            self._serving = None
            mishap(self)
        return "alice"

    async def ping(self, node):
        return node == self._serving

    async def session(self, session_id):
        return Session(session_id, self._state, self._owner, self.attaches, 1, None, 0, 0)

    async def status(self, node):
        return {"ready": True, "last_fenced_ms": self._fenced_ms[node]}

    def fence(self):
        self._fenced_ms[self._owner] = time.time_ns() // 1_000_000

    def fence_another_node(self):
        self._fenced_ms[self._other()] = time.time_ns() // 1_000_000

    def detach(self):
        self._state = SessionState.RECOVERING

    def take_over(self):
        self._owner = self._other()

    def ignore_the_client(self):
        """The session stays bound."""

    def _other(self):
        return next(node for node in NODE_IDS if node != self._owner)


@pytest.fixture
def settle(monkeypatch, tmp_path):
    async def settle(site, *, clients_reattach=True):
        loop = asyncio.get_running_loop()
        monkeypatch.setattr(run, "time", SimpleNamespace(monotonic=loop.time))
        monkeypatch.setattr(run, "Nodes", lambda subject, directory: site)
        monkeypatch.setattr(run, "NodeFaults", lambda nodes: SimpleNamespace(down=set(), close=lambda: None))
        monkeypatch.setattr(run.NodeCheck, "was_served", True)
        monkeypatch.setattr(client, "HookClients", lambda nodes: site)
        subject = SimpleNamespace(clients_reattach=clients_reattach, pings_previous=False, allows_new_login=False)
        check = run.NodeCheck(subject, tmp_path, seed=1)
        alice = client.ProbedClient("alice", site, site, check.awake, subject)
        check.clients = check.living = [alice]
        check.spawn(alice.watch())
        check.roam(alice)
        try:
            await check.run(check.settle())
        finally:
            await check.close()

    return settle


async def conviction(settling):
    with pytest.raises(Broken) as broken:
        await settling
    assert broken.value.finding.kind == UNSERVED
    return broken.value.finding.hint


@pytest.mark.parametrize("mishap", [Site.fence, Site.detach, Site.take_over])
async def test_a_client_that_has_lost_its_binding_is_sent_back(settle, mishap):
    site = Site([mishap])
    await settle(site)
    assert site.attaches == 2


@pytest.mark.parametrize("mishap", [Site.ignore_the_client, Site.fence_another_node])
async def test_a_server_that_ignores_a_bound_client_gets_no_second_try(settle, mishap):
    site = Site([mishap])
    assert "--reattach" not in await conviction(settle(site))
    assert site.attaches == 1


async def test_a_server_that_closes_each_handle_is_convicted(settle):
    site = Site(repeat(Site.detach))
    assert "close it only when its connection has ended" in await conviction(settle(site))
    assert site.attaches == 1 + run.RETURNS_MAX


async def test_a_machine_that_keeps_stalling_gets_no_verdict(settle):
    with pytest.raises(CouldNotCheck, match="The machine may be too busy"):
        await settle(Site(repeat(Site.fence)))


async def test_no_client_is_sent_back_without_the_option(settle):
    site = Site([Site.detach])
    assert "pass --reattach" in await conviction(settle(site, clients_reattach=False))
    assert site.attaches == 1
