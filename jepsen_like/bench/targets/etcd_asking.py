"""Session ownership on etcd alone, where the previous owner stops before the next one starts.

Each server has one watch, on its key `inbox/NAME`. A watch reports every revision, so a message is a put to that key,
and nothing has to be deleted. A roam is a read and two commits: the new server puts its request, and the owner stops
and then commits the change together with its answer.
"""

import asyncio
from collections.abc import AsyncIterable, Mapping
from typing import Any

from jepsen_like.bench.targets.base import Refused
from jepsen_like.bench.targets.etcd_lease import Leased, Record

ASK, GRANTED, REFUSED = "ask", "granted", "refused"
ANSWER_WAIT_S = 10.0
HAND_OVERS_MAX = 1_024  # at once. Further messages wait in the watch.


def _inbox(server: str) -> bytes:
    return f"inbox/{server}".encode()


class Asking(Leased):
    """One server. A message is its kind, its sender, a session's id, and the version that the asker has read."""

    def __init__(self, given: Mapping[str, Any]) -> None:
        super().__init__(given)
        self._answers: dict[tuple[str, int], asyncio.Future[str]] = {}
        self._hand_overs = asyncio.Semaphore(HAND_OVERS_MAX)

    async def open(self) -> None:
        await super().open()
        self._start(self._receive(await self._client.watch(_inbox(self._name))))

    def _message(self, kind: str, session_id: str, version: int) -> bytes:
        return f"{kind} {self._name} {session_id} {version}".encode()

    async def _take(self, session_id: str, before: Record) -> None:
        answer = self._answers[session_id, before.version] = asyncio.get_running_loop().create_future()
        try:
            async with asyncio.timeout(ANSWER_WAIT_S):
                await self._client.put(_inbox(before.owner), self._message(ASK, session_id, before.version))
                if await answer != GRANTED:
                    raise Refused(session_id)
        finally:
            del self._answers[session_id, before.version]
        self._check_lease()
        self._served[session_id] = Record(self._name, before.version + 1, before.state)

    async def _receive(self, events: AsyncIterable[Any]) -> None:
        async for event in events:
            kind, sender, session_id, version = event.kv.value.decode().split()
            if kind == ASK:
                await self._hand_overs.acquire()
                self._start(self._hand_over(session_id, int(version), sender))
            elif (answer := self._answers.get((session_id, int(version)))) is not None and not answer.done():
                answer.set_result(kind)

    async def _hand_over(self, session_id: str, version: int, asker: str) -> None:
        """Stop serving the session, and then give it to the asker. Refuse if it has changed since the asker's read."""
        key = session_id.encode()
        refusal = self._message(REFUSED, session_id, version)
        transactions = self._client.transactions
        try:
            record = self._served.get(session_id)
            if record is None or record.version != version:
                await self._client.put(_inbox(asker), refusal)
                return
            del self._served[session_id]
            await self._client.transaction(
                compare=[transactions.version(key) == version],
                success=[
                    transactions.put(key, Record(asker, version + 1, record.state).value),
                    transactions.put(_inbox(asker), self._message(GRANTED, session_id, version)),
                ],
                failure=[transactions.put(_inbox(asker), refusal)],
            )
        finally:
            self._hand_overs.release()


def target(given: Mapping[str, Any]) -> Asking:
    return Asking(given)
