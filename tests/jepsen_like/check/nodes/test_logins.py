"""The check notices probes that share a session, however their logins are timed."""

import asyncio
from types import SimpleNamespace

import pytest

from jepsen_like.check.nodes import run
from jepsen_like.check.user_code import CouldNotCheck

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
