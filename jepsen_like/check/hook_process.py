"""The hook in a node's process. It journals the program's calls, and stands in for the VPN when a client logs in."""

import asyncio
from collections.abc import Callable, Mapping, Sequence

from jepsen_like.check.clients import is_connection_at
from jepsen_like.check.journal import JournalWriter, noted_call, now_ns
from raftstore import Binding, Node, Session
from raftstore.gate import Gate
from raftstore.hook.comparison import parse_list
from raftstore.hook.gateway import Hook
from raftstore.hook.places import GatedPlace
from raftstore.hook.program import HookBusyError, HookError, HookProgram

LIST_PAUSE_S = 0.2  # between the check's own calls of `list`


class WatchedProgram(HookProgram):
    """Journals a hook's calls under the names of the corresponding gateway methods.

    In a check, `acquire` connects the client, and need not be idempotent. So it is left out for a client that is
    connected. After a second login at one gateway the binding then names another connection than the one that passes,
    as it does when a real client gives up after its `attach`.
    """

    def __init__(self, path: str, node_id: str, journal: JournalWriter) -> None:
        super().__init__(path, node_id)
        self._journal = journal
        self._connected: dict[object, object] = {}  # the epoch under which each client was acquired

    async def call(self, what: str, session: Mapping[str, object] | None = None) -> None:
        if what == "acquire" and session is not None:
            await self._connect(session)
            return
        client = None if session is None else session["session_id"]
        if what == "reset":
            self._connected.clear()
        self._connected.pop(client, None)
        with noted_call(self._journal, what, client):
            await super().call(what, session)

    async def check(self) -> None:
        with noted_call(self._journal, "check", None):
            await super().check()

    async def _connect(self, session: Mapping[str, object]) -> None:
        client = session["session_id"]
        if self._connected.get(client) == session["epoch"] and "connections" not in session:
            return
        with noted_call(self._journal, "carry", client, session):
            await super().call("acquire", session)
        self._connected[client] = session["epoch"]


class CheckedHook(Hook):
    """A hook that also calls `acquire` after each `attach`, with the same locks as for a session that has arrived."""

    def __init__(
        self,
        node: Node,
        program: str,
        places: Sequence[GatedPlace],
        open_gate: Callable[[str], Gate],
        journal: JournalWriter,
    ) -> None:
        self._journal = journal
        self._logins: set[Binding] = set()
        super().__init__(node, program, places, open_gate)

    def _make_program(self, path: str) -> HookProgram:
        return WatchedProgram(path, self.node.node_id, self._journal)

    def _note_bound(self, session: Session) -> None:
        super()._note_bound(session)
        binding = session.binding
        if binding is not None and is_connection_at(self.node.node_id, binding) and binding not in self._logins:
            self._logins.add(binding)
            self._spawn(session.session_id, self._acquire(session))

    async def sample(self) -> None:
        """Journal the program's list, if it has one, far more often than the node asks for it."""
        while self._program.declares("list"):
            asked_ns = now_ns()
            try:
                connections = parse_list(await self._program.query("list"))
            except HookBusyError:
                pass
            except (HookError, ValueError) as problem:
                self._journal.note("error", what="list", client=None, text=str(problem))
            else:
                self._journal.note("connections", asked=asked_ns, clients=list(connections.up))
            await asyncio.sleep(LIST_PAUSE_S)
