"""The Unix sockets that a node opens for workers, in addition to its `api`.

    run/ID.sock           if `api` is a TCP port     for the node's user     0600, in a directory with 0700
    run-workers/ID.sock   if `worker_group` is set   for that group too      0660, in a directory with 0711

Both give every caller the role `gateway`. The node's own key gives as much, so the first socket adds no access. A node
runs without them if it must. It does not retry one that it could not open at its start, because a later attempt could
take the path of a process that is merely restarting. One that it has had is created again if its file is deleted.

The group's socket is created with mode 0600, and only then given to the group, so it is never open to anyone else. No
other user can write to its directory, so no one can swap it in between.
"""

import asyncio
import contextlib
import logging
import os
import stat
from collections.abc import Callable
from functools import partial
from pathlib import Path

from raftstore.errors import TransportError
from raftstore.node.http.callers import ApiConnection, ConnectionSlots, ExtraInfo
from raftstore.node.http.roles import LocalGroup, find_group, local_user
from raftstore.system.platform import peer_user_id
from raftstore.system.shell import shell_command
from raftstore.system.threads import DaemonExecutor, NoThreadError
from raftstore.transport.certs import GATEWAY
from raftstore.transport.counters import LinkEvent, Notices
from raftstore.transport.interfaces import AcceptLimits
from raftstore.transport.listener import Listener
from raftstore.transport.sockets import in_words
from raftstore.transport.tls import ApiUser

GROUP_LOOKUP_S = 10.0  # how long a starting node waits for the user database. After that the group is not admitted.

log = logging.getLogger("raftstore.admin")

MakeSlots = Callable[[Callable[[ExtraInfo], ApiUser]], ConnectionSlots]


class WorkerSocket(Listener):
    """A socket at `path` for the node's own user. Its callers have their own `slots`, apart from those of `api`."""

    def __init__(
        self,
        node_id: str,
        path: Path,
        make_slots: MakeSlots,
        limits: AcceptLimits,
        count: Callable[[LinkEvent], None],
    ) -> None:
        self.slots = make_slots(self._identify)
        super().__init__(
            "the workers' socket",
            "worker_group",
            path,
            partial(ApiConnection, self.slots),
            tls=None,
            limits=limits,
            count=count,
            notices=Notices(log),
            stranger_notices=Notices(log),
        )
        self._node_id = node_id
        self._path = path
        self._is_closed = False

    async def start(self) -> None:
        """Start listening, or report why that is not possible."""
        try:
            await super().start()
        except TransportError as problem:
            self._report(str(problem))

    async def close(self) -> None:
        """Stop listening, and remove the socket, unless something else has taken its place."""
        self._is_closed = True
        await super().close()

    def _report(self, problem: str) -> None:
        log.warning("%s runs without a local socket for workers: %s", self._node_id, problem)
        self.problem = f"it has no local socket for workers until it is restarted: {problem}"

    def _identify(self, info: ExtraInfo) -> ApiUser:
        return ApiUser(local_user(peer_user_id(info("socket"))), GATEWAY, self._node_id)

    async def _open(self) -> None:
        try:
            await self._create()
        except OSError as problem:
            self._remove()
            raise TransportError(f"{self._path} cannot be opened: {in_words(problem)}") from None

    async def _create(self) -> None:
        with contextlib.suppress(FileNotFoundError):
            found = self._path.lstat()
            if not stat.S_ISSOCK(found.st_mode) or found.st_uid != os.geteuid():
                raise TransportError(f"{self._path} exists, and is not a socket of this user (move it away)")
        await super()._open()


class GroupSocket(WorkerSocket):
    """A socket that the members of `group` can open too. `on_problem` is told why they cannot, or None if they can."""

    def __init__(
        self,
        node_id: str,
        path: Path,
        make_slots: MakeSlots,
        limits: AcceptLimits,
        count: Callable[[LinkEvent], None],
        *,
        group: str,
        on_problem: Callable[[str | None], None],
    ) -> None:
        super().__init__(node_id, path, make_slots, limits, count)
        self._group = group
        self._on_problem = on_problem
        self._names: dict[int, str] = {}

    def _report(self, problem: str) -> None:
        log.warning("%s cannot admit the group %s: %s", self._node_id, self._group, problem)
        self._on_problem(problem)

    def _cannot_listen(self, problem: TransportError) -> None:
        super()._cannot_listen(problem)
        self._on_problem(str(problem))

    def _identify(self, info: ExtraInfo) -> ApiUser:
        uid = peer_user_id(info("socket"))
        if uid not in (0, os.geteuid()):  # It has found a way past any closed directory, such as a bind mount.
            self._on_problem(None)
        return ApiUser(self._names.get(uid) or local_user(uid), GATEWAY, self._node_id)

    async def _create(self) -> None:
        group = await self._look_up()
        if self._is_closed:  # The node has stopped during the lookup.
            raise TransportError("the node is stopping")
        self._names = group.members
        _prepare_directory(self._path.parent)
        await super()._create()
        try:
            os.chown(self._path, -1, group.gid, follow_symlinks=False)
        except PermissionError:
            self._remove()
            raise TransportError(
                "the node's process is not in that group (run `raftstore install` again, or add the group to the "
                "node's user, and restart the node)"
            ) from None
        os.chmod(self._path, 0o660)
        self._on_problem(None)
        if closed := _closed_directory(self._path, group.gid):
            self._report(f"it cannot enter {closed} (run: {shell_command('chmod o+x', closed)})")

    async def _look_up(self) -> LocalGroup:
        """Look up the socket's group on another thread.

        A directory service can be slow, and the node's loop must not wait for it.
        """
        thread = DaemonExecutor("raftstore-group")
        try:
            async with asyncio.timeout(GROUP_LOOKUP_S):
                group = await asyncio.wrap_future(thread.submit(find_group, self._group))
        except (TimeoutError, NoThreadError) as problem:
            raise TransportError(f"it cannot be looked up: {in_words(problem)} (restart the node)") from None
        finally:
            thread.shutdown()
        if group is None:
            raise TransportError(
                "this machine has no such group (create it, run `raftstore install` again if you use that, and restart "
                "the node)"
            )
        return group


def _prepare_directory(directory: Path) -> None:
    """Create a directory that everyone can enter and only this user can change. An existing one keeps its mode."""
    with contextlib.suppress(FileExistsError):
        directory.mkdir(0o711)
        directory.chmod(0o711)  # regardless of the umask
    found = directory.stat()
    if not stat.S_ISDIR(found.st_mode):
        raise TransportError(f"{directory} exists, and is not a directory (move it away, and restart the node)")
    if found.st_uid not in (0, os.geteuid()) or found.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
        raise TransportError(
            f"other users can write to {directory}, so they could replace the socket (give it to the node's user with "
            "mode 711, and restart the node)"
        )


def _closed_directory(path: Path, gid: int) -> Path | None:
    """Return a directory above the socket whose mode keeps the group out, or None.

    The members may also be the owner of a directory, or in its group. Only the node's own user and group rule that out.
    """
    for directory in path.resolve().parents:
        found = directory.stat()
        is_open_to_group = found.st_mode & stat.S_IXGRP and (found.st_gid == gid or found.st_gid != os.getegid())
        if not (found.st_mode & stat.S_IXOTH or is_open_to_group) and found.st_uid in (0, os.geteuid()):
            return directory
    return None
