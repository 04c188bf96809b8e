"""Session ownership as a user would build it on etcd, with aetcd.

Each server keeps one lease alive, and serves its sessions only while its own clock says that the lease is valid. The
key `servers/NAME` exists as long as that lease. A session is one key, whose value is its owner's name and its state.
That key is not attached to the lease, because the state must outlive a server that fails.
"""

import asyncio
import time
from collections.abc import Coroutine, Mapping
from typing import Any, NamedTuple

from jepsen_like.bench.targets.base import OwnerUnchanged, Refused, state_of
from jepsen_like.bench.targets.etcd_aetcd import Aetcd

LEASE_TTL_S = 10
RENEW_EVERY_S = LEASE_TTL_S / 3


class LeaseExpired(Exception):  # noqa: N818 - says what happened
    """The server's lease was not renewed in time, so it may not serve any session."""


class Record(NamedTuple):
    """A session as it is stored. `version` is etcd's key version."""

    owner: str
    version: int
    state: bytes

    @property
    def value(self) -> bytes:
        """The value of the session's key."""
        return self.owner.encode() + b" " + self.state


class Leased(Aetcd):
    """One server. A roam takes the session without telling its previous owner, which therefore keeps serving it."""

    def __init__(self, given: Mapping[str, Any]) -> None:
        super().__init__(given)
        self._name: str = given["node"]
        self._served: dict[str, Record] = {}
        self._valid_until = 0.0
        self._tasks: set[asyncio.Task[None]] = set()

    async def open(self) -> None:
        await super().open()
        asked_at = time.monotonic()
        lease = await self._client.lease(LEASE_TTL_S)
        self._valid_until = asked_at + lease.ttl
        await self._client.put(f"servers/{self._name}".encode(), b"", lease=lease)
        self._start(self._keep_alive(lease.id))

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await super().close()

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _keep_alive(self, lease_id: int) -> None:
        while True:
            await asyncio.sleep(RENEW_EVERY_S)
            asked_at = time.monotonic()
            renewed = await self._client.refresh_lease(lease_id)
            self._valid_until = asked_at + renewed.TTL

    def _check_lease(self) -> None:
        if time.monotonic() >= self._valid_until:
            raise LeaseExpired(self._name)

    async def change(self, session_id: str, version: int) -> int:
        await self._write(session_id, Record(self._name, version + 1, state_of(version + 1)))
        return version + 1

    async def login(self, session_id: str) -> None:
        await self.create(session_id)

    async def roam(self, session_id: str) -> None:
        found = await self._client.get(session_id.encode())
        if found is None:
            raise KeyError(session_id)
        owner, _, state = found.value.partition(b" ")
        before = Record(owner.decode(), found.version, state)
        if before.owner == self._name:
            raise OwnerUnchanged(session_id)
        await self._take(session_id, before)

    async def _take(self, session_id: str, before: Record) -> None:
        await self._write(session_id, Record(self._name, before.version + 1, before.state))

    async def _write(self, session_id: str, record: Record) -> None:
        """Store the record if it directly follows the stored one, and serve the session. Raises Refused otherwise."""
        key = session_id.encode()
        transactions = self._client.transactions
        succeeded, _ = await self._client.transaction(
            compare=[transactions.version(key) == record.version - 1],
            success=[transactions.put(key, record.value)],
            failure=[],
        )
        if not succeeded:
            raise Refused(session_id)
        self._check_lease()
        self._served[session_id] = record

    def counters(self) -> Mapping[str, int]:
        return {"handles": len(self._served)}


def target(given: Mapping[str, Any]) -> Leased:
    return Leased(given)
