"""Identifies API callers, and checks what their role allows.

On a TCP port, the role comes from the caller's certificate (see `raftstore/transport/certs.py`). If `api` is a
Unix socket, anyone who can open it has full access, because that is the user who runs the node. The additional sockets
for workers give the role `gateway` (see `worker_sockets.py`).
"""

import asyncio
import grp
import logging
import os
import pwd
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final, NamedTuple, Protocol, Self, cast

from aiohttp import web

from raftstore.node.http.callers import ApiConnection, ExtraInfo
from raftstore.protocol.ops import is_id
from raftstore.system.platform import peer_user_id
from raftstore.system.users import user_name
from raftstore.transport.certs import GATEWAY, OPERATOR, ROLES
from raftstore.transport.tls import ApiUser

log = logging.getLogger("raftstore.admin.roles")

_LOCAL: Final = "local:"


def _name_of(uid: int) -> str:
    name = _LOCAL + user_name(uid)
    return name if is_id(name) else f"{_LOCAL}{uid}"


# The names are looked up only once, because a directory service can be slow.
_LOCAL_USERS: Final = {uid: _name_of(uid) for uid in (0, os.geteuid())}


def local_user(uid: int) -> str:
    """Return the audit trail's name for a user of this machine. Only root and the node's user have more than an id."""
    return _LOCAL_USERS.get(uid, f"{_LOCAL}{uid}")


class LocalGroup(NamedTuple):
    """A group of this machine, with the audit trail's names for its known members, by user id."""

    gid: int
    members: dict[int, str]


def find_group(group: str) -> LocalGroup | None:
    """Look up a group by its name or number. This blocks. A number needs no entry, as is common in containers."""
    try:
        entry = grp.getgrgid(int(group)) if group.isdecimal() else grp.getgrnam(group)
    except KeyError:
        return LocalGroup(int(group), {}) if group.isdecimal() else None
    members = {}
    for name in (entry.gr_name, *entry.gr_mem):  # The entry omits a user's own group, which has the user's name.
        with suppress(KeyError):
            uid = pwd.getpwnam(name).pw_uid
            members[uid] = _name_of(uid)
    return LocalGroup(entry.gr_gid, members)


class NotPermitted(Exception):  # noqa: N818 - an outcome, not a failure
    """The caller's role does not allow the request. The message names the required role."""


class _Node(Protocol):
    """What this file needs of a `Node`. Importing it would put every route into a cycle, since it starts the API."""

    def asked_by(self, name: str) -> Self: ...


def socket_user(info: ExtraInfo) -> ApiUser:
    """Return the user who opened a connection to the Unix socket in `api`."""
    return ApiUser(local_user(peer_user_id(info("socket"))), OPERATOR)


def caller_of(request: web.Request) -> ApiConnection:
    """Return the connection that the request arrived on, which identifies the user."""
    # A closed transport drops its protocol before aiohttp notices the disconnect.
    connection = None if request.transport is None else request.transport.get_protocol()
    if connection is None:
        raise ConnectionResetError  # The caller has disconnected.
    return cast("ApiConnection", connection)


@contextmanager
def cancelled_with_caller(request: web.Request) -> Iterator[None]:
    """Cancel the request's task if its caller disconnects during the block."""
    left, task = caller_of(request).left, asyncio.current_task()
    assert task is not None

    def cancel(_left: object) -> None:
        task.cancel()

    left.add_done_callback(cancel)
    try:
        yield
    finally:
        left.remove_done_callback(cancel)


def asked[N: _Node](node: N, request: web.Request) -> N:
    """Return a view of the node that attributes changes to this request's caller in the audit trail."""
    return node.asked_by(caller_of(request).user.name)


def may_see_values(request: web.Request, node_id: str) -> bool:
    """Return whether the caller may manage this node's sessions. Only such callers can see session values."""
    user = caller_of(request).user
    return user.role == OPERATOR or (user.role == GATEWAY and user.node_id == node_id)


def check_role(request: web.Request, node_id: str, needed: str) -> None:
    """Raise NotPermitted unless the caller has the required role on this node.

    Every request that requires the operator role is logged with the caller's name.
    """
    user = caller_of(request).user
    if ROLES.index(user.role) < ROLES.index(needed):
        if user.name.startswith(_LOCAL):
            raise NotPermitted(f"this needs the role {needed}, but a socket for workers gives the role {user.role}")
        raise NotPermitted(f"this needs a certificate with the role {needed}, but {user.name} has the role {user.role}")
    if user.role == needed == GATEWAY and user.node_id != node_id:
        raise NotPermitted(f"{user.name} may only manage the sessions of {user.node_id}, but this is {node_id}")
    if needed == OPERATOR:
        log.info("%s asks %s for %s %s", user.name, node_id, request.method, request.rel_url.raw_path)
