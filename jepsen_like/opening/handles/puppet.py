"""A server that does what it is told: `python -m jepsen_like.opening.handles.puppet SOCKET [OPTION ...]`.

It has a real `WorkerHost` with the named options, and `embedded.py` runs it with a `SessionHost`. Its standard input is
a socket, over which it gets the requests of `messages.py`. Each names a public method of `Puppet`. Meanwhile it checks
its handles, as a server does for each packet.
"""

import asyncio
import gc
import json
import os
import signal
import socket
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, nullcontext, suppress
from dataclasses import asdict, astuple, dataclass, field
from typing import Any

from jepsen_like.opening.handles.messages import NOTICE_MS, Message, Sight, Told, fields_of, line_of
from raftstore import (
    Binding,
    Host,
    InvalidArgument,
    Notice,
    OutcomeUnknown,
    Rejected,
    Session,
    SessionHandle,
    Unavailable,
    WorkerHost,
)
from raftstore.client.reading import session_from

LOOK_EVERY_S = 0.005
HOST_TTL_MS = 3_000  # of a host with the option `ttl_ms`
KICK = "QUOTA"  # the reason of each `end`
BINDING = Binding("tunnel", "udp", "192.0.2.1:4000")


@dataclass
class _Held:
    """A handle, what was seen of it, and how its release shall go."""

    handle: SessionHandle
    number: int
    began_s: float  # after the program has got it
    sight: Sight = field(default_factory=Sight)
    takes_s: float = 0.0
    queues: bool = False  # whether it takes its time under the lock that the whole program shares
    fails: bool = False
    last_value: str | None = None
    hurry: asyncio.Event = field(default_factory=asyncio.Event)

    def look(self) -> None:
        now_s = time.monotonic()
        self.sight.is_live = self.handle.is_live
        self.sight.reason = self.handle.reason
        if self.sight.is_live:
            self.sight.live_s = now_s
        else:
            self.sight.ended_s = self.sight.ended_s or time.monotonic()

    def described(self) -> Message:
        return {"number": self.number, "began_s": self.began_s, "session": fields_of(self.handle.session)}


class Puppet:
    """The commands. A handle is named by its `number`, and values are text. `stop` stops the host gracefully."""

    def __init__(
        self, make_host: Callable[..., Host], stop: Callable[[], Awaitable[None]], options: Sequence[str]
    ) -> None:
        self._stop = stop
        self._held: list[_Held] = []
        self._by_handle: dict[SessionHandle, _Held] = {}
        self._arrivals: dict[str, Message] = {}  # the first one of each session
        self._reads: dict[tuple[str, int], Session] = {}  # by id and version
        self._database = asyncio.Lock()  # stands for a connection that the releases share
        self._host = make_host(
            ttl_ms=HOST_TTL_MS if "ttl_ms" in options else None,
            keep_alive=True if "keep_alive" in options else None,
            on_release=self._on_release if "on_release" in options else None,
            release_veto="no_veto" not in options,
            on_arrival=self._on_arrival if "on_arrival" in options else None,
            on_notice=self._on_notice if "on_notice" in options else None,
            notice_ms=NOTICE_MS,
        )

    # --- the host -----------------------------------------------------------------------------------------------------
    async def is_ready(self) -> bool:
        return self._host.is_ready

    async def stop(self) -> None:
        await self._stop()

    async def get(self, session_id: str) -> Message:
        session = await self._host.get(session_id)
        self._reads[session_id, session.state_version] = session
        return fields_of(session)

    async def login(self, session_id: str, value: str | None = None, **options: Any) -> Message:
        handle = await self._host.login(session_id, binding=BINDING, value=_encoded(value), **options)
        return self._hold(handle).described()

    async def login_and_forget(self, session_id: str) -> Message:
        """Keep no reference to the handle, and return its session."""
        session = (await self._host.login(session_id, binding=BINDING)).session
        asyncio.get_running_loop().call_soon(gc.collect)  # Garbage counts as a reference.
        return fields_of(session)

    async def sessions(self, prefix: str, timeout_ms: int | None = None) -> dict[str, bool]:
        """Return `is_owner_lost` for each listed id."""
        listing = self._host.sessions(prefix=prefix, timeout_ms=timeout_ms)
        return {session.session_id: session.is_owner_lost async for session in listing}

    async def reconnect(
        self, session: Message, counter: int | None, token: str | None, value: str | None = None, **options: Any
    ) -> Message:
        """Pass on the very result of a `get`, if there was one, because its fields omit which proofs were spent."""
        rebuilt = session_from(session)
        handle = await self._host.reconnect(
            self._reads.get((rebuilt.session_id, rebuilt.state_version), rebuilt),
            binding=BINDING,
            counter=counter,
            token=_encoded(token),
            value=_encoded(value),
            **options,
        )
        return self._hold(handle).described()

    async def end(self, session: str | Message) -> float:
        """Return a time after the call has returned."""
        await self._host.end(session if isinstance(session, str) else session_from(session), reason=KICK)
        returned_s = time.monotonic()
        self._look_at_all()
        return returned_s

    async def arrival(self, session_id: str) -> Message | None:
        return self._arrivals.get(session_id)

    async def is_released(self, session_id: str) -> bool:
        return any(held.sight.releases for held in self._held if held.handle.session_id == session_id)

    async def close_all_but(self, number: int) -> None:
        await asyncio.gather(*(held.handle.close() for held in self._held if held.number != number and held.handle))

    # --- handles ------------------------------------------------------------------------------------------------------
    async def look(self, number: int) -> Message:
        held = self._held[number]
        held.look()
        return asdict(held.sight)

    async def save(self, number: int, value: str, timeout_ms: int | None) -> None:
        await self._held[number].handle.save(value.encode(), timeout_ms=timeout_ms)

    async def rebind(self, number: int, remote: str) -> None:
        await self._held[number].handle.rebind(BINDING._replace(remote=remote))

    async def shown(self, number: int) -> Message:
        """Return the handle's address and epoch, and whether its host shows it as the session's live handle."""
        handle = self._held[number].handle
        is_current = self._host.handles.get(handle.session_id) is handle
        return {"remote": handle.binding.remote, "epoch": handle.epoch, "is_current": is_current}

    async def close(self, number: int) -> None:
        await self._held[number].handle.close()

    async def logout(self, number: int) -> None:
        await self._held[number].handle.logout()

    async def plan_release(
        self, number: int, takes_s: float, queues: bool, fails: bool, last_value: str | None
    ) -> None:
        held = self._held[number]
        held.takes_s = takes_s
        held.queues = queues
        held.fails = fails
        held.last_value = last_value

    async def hurry_release(self, number: int) -> None:
        self._held[number].hurry.set()

    # --- the process --------------------------------------------------------------------------------------------------
    async def pause(self) -> None:
        """Stop this process until it gets SIGCONT, and then check the handles before any thread can read an event."""
        os.kill(os.getpid(), signal.SIGSTOP)
        self._look_at_all()

    async def is_live_in_a_child(self, number: int) -> bool:
        child = os.fork()
        if child == 0:
            os._exit(self._held[number].handle.is_live)
        _, status = await asyncio.to_thread(os.waitpid, child, 0)
        return os.waitstatus_to_exitcode(status) == 1

    async def keep_looking(self) -> None:
        while True:
            self._look_at_all()
            await asyncio.sleep(LOOK_EVERY_S)

    def _look_at_all(self) -> None:
        for held in self._held:
            if held.sight.is_live:
                held.look()

    def _hold(self, handle: SessionHandle) -> _Held:
        """Start to watch a handle, unless `on_release` has already got it."""
        if handle not in self._by_handle:
            held = self._by_handle[handle] = _Held(handle, len(self._held), began_s=time.monotonic())
            self._look_at_all()
            self._held.append(held)
            held.look()
        return self._by_handle[handle]

    def _on_arrival(self, handle: SessionHandle) -> None:
        self._arrivals.setdefault(handle.session_id, self._hold(handle).described())

    def _on_notice(self, handle: SessionHandle, notice: Notice) -> None:
        self._hold(handle).sight.announced = notice.node_id

    async def _on_release(self, handle: SessionHandle) -> bytes | None:
        held = self._hold(handle)
        held.sight.releases += 1
        move = () if handle.move is None else astuple(handle.move)
        held.sight.told = held.sight.told or Told(handle.reason, handle.is_final, *move)
        if held.fails:
            raise RuntimeError("the scene lets this release fail")
        if held.takes_s:
            async with self._database if held.queues else nullcontext():
                with suppress(TimeoutError):
                    await asyncio.wait_for(held.hurry.wait(), held.takes_s)
        held.sight.released_s = held.sight.released_s or time.monotonic()
        return _encoded(held.last_value)


def _encoded(text: str | None) -> bytes | None:
    return None if text is None else text.encode()


async def _answer(puppet: Puppet, request: Message, writer: asyncio.StreamWriter) -> None:
    answer = {"id": request["id"]}
    try:
        answer["result"] = await getattr(puppet, request["command"])(**request["arguments"])
    except (Rejected, Unavailable, OutcomeUnknown, InvalidArgument) as error:
        answer["refusal"] = {"outcome": type(error).__name__, "reason": str(error.reason), "text": str(error)}
    writer.write(line_of(answer))


async def obey(puppet: Puppet) -> None:
    """Serve requests until the process is killed. Any unexpected error ends it."""
    reader, writer = await asyncio.open_connection(sock=socket.socket(fileno=sys.stdin.fileno()))
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(puppet.keep_looking())
        async for line in reader:
            tasks.create_task(_answer(puppet, json.loads(line), writer))


async def main(endpoint: str, *options: str) -> None:
    """Run as a worker."""
    running = AsyncExitStack()

    def make_host(**arguments: Any) -> Host:
        host = WorkerHost(endpoint, **arguments)
        running.push_async_callback(host.stop)
        return host

    await obey(Puppet(make_host, running.aclose, options))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
