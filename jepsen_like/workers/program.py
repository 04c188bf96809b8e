"""The server that each worker process runs: `python -m jepsen_like.workers.program JOURNAL SOCKET NAME ROLE SEED`.

It plays the clients too. They log in, reconnect from wherever they were before, and save and rebind while their handle
is live. It also ends sessions, wherever they are. SIGTERM stops it gracefully.

The journal is a history (`history.py`) of what the public API showed, on the monotonic clock that all processes of a
machine share. Each call is written before it is made, so a killed worker leaves calls of unknown outcome.

    login, reconnect, save, get   A call with its number in `call`. It `writes` a value, unless that is None.
                                  A reconnect that writes, or has `if_unchanged`, `expects` the verified value.
    rebind                        A call too. It overlaps with saves, and must cost none of them.
    end                           A call too. If it succeeds, it says whether the id `had_session`.
    last live                     A `handle` is no longer live. It was last seen `live_at` this time.
    arrival                       `on_arrival` has got a handle.
    release                       `on_release` has returned the last value in `writes`.
    stop                          The worker begins to stop gracefully.

A `life` is the session's `created_at_ms`. What `get` or a new handle shows is in `reads`. A new handle also has its
name in `handle`, its `version`, and whether it `is_live` at the time in `seen`. A save has the time at which its handle
was `live_at`, or None.
"""

import asyncio
import contextlib
import itertools
import random
import signal
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

from jepsen_like.history import Writer
from jepsen_like.workers.schedule import ROLES, Role
from raftstore import Binding, OutcomeUnknown, Rejected, Session, SessionHandle, Unavailable, WorkerHost

SESSIONS = 40  # All workers compete for the same ones.
VISITORS = 2  # A reconnect can wait for a lease, so each worker has several going.
VISIT_PAUSE_MAX_S = 0.6
ENDERS = 2
END_PAUSE_MAX_S = 2.0  # Most lives still see several reconnects.
LOOK_EVERY_S = 0.005  # A handle that outlives an `end` by less may go unnoticed.
SAVE_PAUSE_MAX_S = 0.25
OVERLAPPING_MAX = 3  # saves of one handle
LOGIN_SHARE = 0.1  # of the visits to a live session
VALUE_SHARE = 0.3  # of the reconnects
IF_UNCHANGED_SHARE = 0.3  # of the reconnects
REBIND_SHARE = 0.3  # of the bursts of saves
CLOSE_SHARE = 0.03  # of the bursts of saves
SLOW_CLOSE_MAX_S = 1.5  # well within the time that `on_release` has
BINDING = Binding("tunnel", "udp", "192.0.2.1:4000")


class Journal:
    """Writes each event to the file before the program continues."""

    def __init__(self, writer: Writer, worker: str, node: str) -> None:
        self.worker = worker
        self._writer = writer
        self._node = node

    def note(self, kind: str, f: str, key: str | None, fields: dict[str, Any]) -> None:
        where = {"process": self.worker, "node": self._node, "key": key}
        self._writer.append({"time": time.monotonic_ns(), "type": kind, "f": f, **where, "value": fields})
        self._writer.flush()

    @contextlib.contextmanager
    def call(self, f: str, key: str, **arguments: Any) -> Iterator[dict[str, Any]]:
        """Record a call and its outcome, and suppress a refusal. The block adds its results to the dictionary."""
        fields = {"call": self._writer.count, **arguments}
        self.note("invoke", f, key, fields)
        try:
            yield fields
        except (Rejected, Unavailable) as refusal:
            self.note("fail", f, key, {**fields, "error": str(refusal)})
        except OutcomeUnknown as doubt:
            self.note("info", f, key, {**fields, "error": str(doubt)})
        else:
            self.note("ok", f, key, fields)


class Server:
    """One worker's host, and the clients that visit it. An error in any of its tasks ends the process."""

    def __init__(self, socket: str, role: Role, journal: Journal, rng: random.Random, tasks: asyncio.TaskGroup) -> None:
        self._role = role
        self._journal = journal
        self._rng = rng
        self._tasks = tasks
        self._numbers = itertools.count()
        self._names: WeakKeyDictionary[SessionHandle, str] = WeakKeyDictionary()
        self._serving: set[asyncio.Task[None]] = set()
        self._live_at: dict[SessionHandle, int] = {}  # when each handle that may still be live was last seen so
        self._is_stopping = False
        self._has_closed_slowly = False
        self._host = WorkerHost(
            socket,
            on_arrival=self._on_arrival if role.takes_arrivals else None,
            on_release=self._on_release if role.takes_arrivals or role.has_last_values else None,
            release_veto=True,
        )

    async def start(self) -> None:
        await self._host.start(wait_ms=None)
        for _ in range(VISITORS):
            self._tasks.create_task(self._keep_visiting())
        for _ in range(ENDERS):
            self._tasks.create_task(self._keep_ending())
        self._tasks.create_task(self._keep_looking())

    async def stop(self) -> None:
        self._is_stopping = True
        self._journal.note("info", "stop", None, {})
        await self._host.stop()

    def _unique(self) -> str:
        return f"{self._journal.worker}-{next(self._numbers)}"

    # --- clients ------------------------------------------------------------------------------------------------------
    async def _keep_visiting(self) -> None:
        while not self._is_stopping:
            session_id = f"s{self._rng.randrange(SESSIONS)}"
            session = await self._get(session_id)
            if session is None or self._rng.random() < LOGIN_SHARE:
                await self._login(session_id)
            else:
                await self._reconnect(session)
            await asyncio.sleep(self._rng.uniform(0, VISIT_PAUSE_MAX_S))

    async def _get(self, session_id: str) -> Session | None:
        session = None
        with self._journal.call("get", session_id) as results:
            session = await self._host.get(session_id)
            results.update(_shown(session))
        return session

    async def _login(self, session_id: str) -> None:
        value = self._unique()
        with self._journal.call("login", session_id, life=None, writes=value) as results:
            results.update(self._begin(await self._host.login(session_id, binding=BINDING, value=value.encode())))

    async def _reconnect(self, session: Session) -> None:
        value = self._unique() if self._rng.random() < VALUE_SHARE else None
        if_unchanged = self._rng.random() < IF_UNCHANGED_SHARE
        verified = _shown(session)
        expects = verified["reads"] if if_unchanged or value is not None else None
        arguments = {"life": verified["life"], "writes": value, "expects": expects}
        with self._journal.call("reconnect", session.session_id, **arguments) as results:
            handle = await self._host.reconnect(
                session,
                binding=BINDING,
                counter=time.monotonic_ns() // 1_000,
                value=None if value is None else value.encode(),
                if_unchanged=if_unchanged,
            )
            results.update(self._begin(handle))

    async def _keep_ending(self) -> None:
        while not self._is_stopping:
            session_id = f"s{self._rng.randrange(SESSIONS)}"
            with self._journal.call("end", session_id) as results:
                results["had_session"] = await self._host.end(session_id)
            self._look()
            await asyncio.sleep(self._rng.uniform(0, END_PAUSE_MAX_S))

    # --- handles ------------------------------------------------------------------------------------------------------
    def _on_arrival(self, handle: SessionHandle) -> None:
        self._journal.note("ok", "arrival", handle.session_id, self._begin(handle))

    def _begin(self, handle: SessionHandle) -> dict[str, Any]:
        """Serve a new handle, and return what it shows."""
        task = self._tasks.create_task(self._serve(handle))
        self._serving.add(task)
        task.add_done_callback(self._serving.discard)
        shown = {**_shown(handle.session), **self._of(handle), "version": handle.session.state_version}
        seen_ns = time.monotonic_ns()  # A handle that is live afterwards was live then.
        if is_live := bool(handle):
            self._live_at[handle] = seen_ns
        return {**shown, "seen": seen_ns, "is_live": is_live}

    async def _keep_looking(self) -> None:
        while self._live_at or not self._is_stopping:
            self._look()
            await asyncio.sleep(LOOK_EVERY_S)

    def _look(self) -> None:
        """Check all handles. Saves alone would not do, because one can wait for seconds at a node that is cut off."""
        now_ns = time.monotonic_ns()
        for handle, live_at in list(self._live_at.items()):
            if handle.is_live:
                self._live_at[handle] = now_ns
            else:
                del self._live_at[handle]
                self._journal.note("info", "last live", handle.session_id, {**self._of(handle), "live_at": live_at})

    def _of(self, handle: SessionHandle) -> dict[str, Any]:
        return {"handle": self._names.setdefault(handle, self._unique()), "life": handle.session.created_at_ms}

    async def _serve(self, handle: SessionHandle) -> None:
        async with handle:
            while handle and self._rng.random() >= CLOSE_SHARE:
                writes = [self._save(handle) for _ in range(self._rng.randint(1, OVERLAPPING_MAX))]
                if self._rng.random() < REBIND_SHARE:
                    writes.insert(self._rng.randint(0, len(writes)), self._rebind(handle))
                await asyncio.gather(*writes)
                await asyncio.sleep(self._rng.uniform(0, SAVE_PAUSE_MAX_S))

    async def _save(self, handle: SessionHandle) -> None:
        value = self._unique()
        asked_ns = time.monotonic_ns()
        live_at = asked_ns if handle.is_live else None
        with self._journal.call("save", handle.session_id, **self._of(handle), writes=value, live_at=live_at):
            await handle.save(value.encode())

    async def _rebind(self, handle: SessionHandle) -> None:
        remote = f"192.0.2.2:{self._rng.randrange(1_024, 65_536)}"
        with self._journal.call("rebind", handle.session_id, **self._of(handle)):
            await handle.rebind(BINDING._replace(remote=remote))

    async def _on_release(self, handle: SessionHandle) -> bytes | None:
        if self._is_stopping and self._serving and not self._has_closed_slowly:
            # One connection closes slowly, so the worker still learns the outcomes of the other handles' saves.
            self._has_closed_slowly = True
            await asyncio.wait(self._serving, timeout=SLOW_CLOSE_MAX_S)
        if not self._role.has_last_values:
            return None
        value = self._unique()
        self._journal.note("info", "release", handle.session_id, {**self._of(handle), "writes": value})
        return value.encode()


def _shown(session: Session) -> dict[str, Any]:
    return {"life": session.created_at_ms, "reads": (session.value or b"").decode()}


async def main(writer: Writer, socket: str, worker: str, role_name: str, seed: str) -> None:
    role = next(role for role in ROLES if role.name == role_name)
    journal = Journal(writer, worker, role.node)
    terminated = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, terminated.set)
    async with asyncio.TaskGroup() as tasks:
        server = Server(socket, role, journal, random.Random(f"{seed}:{worker}"), tasks)
        await server.start()
        await terminated.wait()
        await server.stop()


if __name__ == "__main__":
    with Writer(Path(sys.argv[1])) as file:
        asyncio.run(main(file, *sys.argv[2:]))
