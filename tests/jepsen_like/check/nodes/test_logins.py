"""The check notices probes that share a session, or that log in again when they may not."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from jepsen_like.check.nodes import run
from jepsen_like.check.nodes.client import ProbedClient
from jepsen_like.check.user_code import CouldNotCheck
from raftstore import Session, SessionState

LOGIN_S = 0.01


class SharingClient:
    """Logs in once, as the same user as all others. It gets no answer if another login overtakes its own."""

    def __init__(self, name, logins):
        self.name = name
        self.session_id = ""
        self.is_attaching = False
        self._logins = logins

    async def attach(self, node):
        if self not in self._logins:
            self._logins.append(self)
        await asyncio.sleep(LOGIN_S)
        if self._logins[-1] is self:
            self.session_id = "alice"
        return bool(self.session_id)


async def test_a_shared_session_is_noticed_although_all_clients_log_in_at_once(monkeypatch, tmp_path):
    nodes = SimpleNamespace(node_ids=["vpn-1"], close=lambda: asyncio.sleep(0))
    monkeypatch.setattr(run, "Nodes", lambda subject, directory: nodes)
    monkeypatch.setattr(run, "NodeFaults", lambda nodes: SimpleNamespace(down=set(), close=lambda: None))
    check = run.NodeCheck(None, tmp_path, seed=1)
    logins = []
    check.clients = check.living = [SharingClient(f"client-{number}", logins) for number in range(1, 5)]
    for client in check.living:
        check.roam(client)
    try:
        with pytest.raises(CouldNotCheck, match="both have the session 'alice'"):
            await check.run(asyncio.sleep(100 * LOGIN_S))
    finally:
        await check.close()


async def client_whose_logins_get_new_ids(monkeypatch, *, allows_new_login):
    """Return a client that has logged in as "first". Its next `attach` answers "second"."""
    states = {}

    async def end(session_id):
        states[session_id] = SessionState.TERMINATED

    async def session(session_id):
        return Session(session_id, states.get(session_id, SessionState.ATTACHED), "vpn-1", 1, 1, None, 0, 0)

    monkeypatch.setattr(
        "jepsen_like.check.nodes.client.HookClients", lambda nodes: SimpleNamespace(end=end, session=session)
    )
    probe = SimpleNamespace(attach=AsyncMock(side_effect=["first", "second"]))
    nodes = SimpleNamespace(lease_ms=1_000, address=str)
    subject = SimpleNamespace(clients_reattach=False, pings_previous=False, allows_new_login=allows_new_login)
    made = ProbedClient("alice", probe, nodes, lambda: ["vpn-1"], subject)
    await made.attach("vpn-1")
    return made


async def test_an_allowed_login_may_get_another_session_id(monkeypatch):
    alice = await client_whose_logins_get_new_ids(monkeypatch, allows_new_login=True)
    await alice.end()
    assert await alice.attach("vpn-1")
    assert (alice.story.session.session_id, alice.story.ended_ns) == ("second", None)


@pytest.mark.parametrize(("allows_new_login", "has_ended"), [(False, True), (True, False)])
async def test_any_other_change_of_the_session_id_prevents_a_verdict(monkeypatch, allows_new_login, has_ended):
    alice = await client_whose_logins_get_new_ids(monkeypatch, allows_new_login=allows_new_login)
    if has_ended:
        await alice.end()
    with pytest.raises(CouldNotCheck, match="now answers 'second'") as obstacle:
        await alice.attach("vpn-1")
    assert ("--allow-new-login" in str(obstacle.value)) is not allows_new_login
