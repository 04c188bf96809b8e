"""The changes that `raftstore page --manage` offers. Each calls the procedure behind the matching command.

This file keeps no result, because one may contain a private key. That includes the two steps of replacing a key.
`draft-key` returns the new file with a ticket, and `commit-key` takes that ticket. The ticket holds the public key, a
digest of the client and the next preshared key, so nothing waits here in between, and a closed tab leaves nothing.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Literal, NamedTuple

import click

from raftstore.config.typed_values import IS_EMPTY
from raftstore.errors import InvalidArgument, RaftstoreError
from raftstore.manage.cluster import Cluster
from raftstore.manage.errors import RefusedError
from raftstore.manage.progress import Progress
from raftstore.manage.wireguard.changing import about_still_disabled, apply_change, client_change, draft_change
from raftstore.manage.wireguard.clients import (
    about_expiry,
    add_wireguard_client,
    disable_wireguard_client,
    enable_wireguard_client,
    given_preshared_key,
    remove_wireguard_client,
)
from raftstore.manage.wireguard.moves import move_wireguard_address
from raftstore.members import WITNESS
from raftstore.page.file_names import file_name
from raftstore.page.settings import ChangedMeanwhileError, Settings, Unchanged, in_ms
from raftstore.system.programs import CommandError
from raftstore.system.time_options import ComingTime
from raftstore.wireguard.clients.client_file import qr_modules
from raftstore.wireguard.clients.entry import CLIENTS, DISABLED, check_name

RUNNING_MAX = 8  # changes at a time, from all browsers
GENERATE = "generate"  # in place of a preshared key
UNRESTRICTED = "unrestricted"  # in place of an access list, to remove it
ONLY_FOR_ADD = ("addresses", "public_key", "preshared_key")
# The editor's label for each argument that an error may name.
FIELD_LABELS = {
    "name": "Name",
    "label": "Label",
    "expires_at": "Expiry date",
    "allow": "Allowed destinations",
    "exclude": "Allowed destinations",
    "address": "Address",
    "addresses": "Address",
    "key": "The client's own public key",
    "public_key": "The client's own public key",
    "preshared_key": "Preshared key",
}


class Order(NamedTuple):
    """What the browser asks for. None leaves a setting as it is."""

    action: str
    name: str  # of the client, or of the gateway that is to get the virtual IP
    label: str | None = None
    expires: str | None = None  # as for --expires
    ticket: str | None = None  # from the result of `draft-key`
    addresses: str | None = None  # as for --address
    public_key: str | None = None
    preshared_key: str | None = None  # a key, or GENERATE
    allow: str | None = None  # as for --allow, or UNRESTRICTED
    seen: Settings | None = None  # the client as the browser has shown it

    @classmethod
    def read(cls, body: Any) -> Order:
        """Check the shape of a request. Raises ValueError."""
        if not isinstance(body, dict) or not {"action", "name"} <= body.keys() <= set(cls._fields):
            raise ValueError(f"a change has the fields {', '.join(cls._fields)}, and needs the first two")
        if not all(isinstance(value, str) for field, value in body.items() if field != "seen"):
            raise ValueError("each field of a change is a string, except seen")
        if body["action"] not in _ACTIONS:
            raise ValueError(f"the actions are {', '.join(_ACTIONS)}")
        if ("ticket" in body) != (body["action"] == "commit-key"):
            raise ValueError("commit-key needs a ticket, and no other action takes one")
        if body["action"] != "add" and body.keys() & ONLY_FOR_ADD:
            raise ValueError(f"only add takes {', '.join(ONLY_FOR_ADD)}")
        return cls(**body)._replace(seen=Settings.read(body["seen"]) if "seen" in body else None)


class Result(NamedTuple):
    """What the browser shows afterwards."""

    outcome: Literal["done", "failed", "unknown"]
    message: str
    configuration: str | None = None  # a client's file, with its private key
    qr: list[list[int]] | None = None  # the same as a QR code, if it fits into one
    ticket: str | None = None  # if the file is not in effect until this is committed
    file_name: str | None = None
    expires_ms: int | None = None  # the new date, which the browser states in its own time zone
    stays_disabled: bool = False  # despite this change
    saved: dict[str, Any] | None = None  # the fields of `Settings` that an update has set
    current: dict[str, Any] | None = None  # all of them, if the order was refused because they have changed


Explain = Callable[[RaftstoreError | OSError], Result]  # describes an error as the commands do


class Changes:
    """Carries out the orders of all browsers."""

    def __init__(self, cluster: Cluster, explain: Explain) -> None:
        self._cluster = cluster
        self._explain = explain
        self._running: set[str] = set()  # what is being changed

    async def carry_out(self, order: Order) -> Result:
        """Make one change, unless its subject is being changed. Otherwise a key could be replaced as it is shown."""
        subject = "the virtual IP" if order.action == "move" else order.name
        if subject in self._running or len(self._running) >= RUNNING_MAX:
            busy = subject if subject in self._running else "the cluster"
            return Result("failed", f"Another change of {busy} is still running. Nothing was changed.")
        notes: list[str] = []
        self._running.add(subject)
        try:
            cluster = await _at_a_gateway(self._cluster)
            result = await _ACTIONS[order.action](cluster, order, notes.append)
        except ChangedMeanwhileError as refusal:
            return Result("failed", str(refusal), current=refusal.current._asdict())
        except InvalidArgument as problem:
            return self._explain(_about_field(problem))
        except (RaftstoreError, OSError) as problem:
            return self._explain(problem)
        finally:
            self._running.remove(subject)
        if result.expires_ms:
            in_utc = about_expiry(order.name, result.expires_ms // 1_000)
            notes = [note for note in notes if note != in_utc]
        if (reminder := about_still_disabled(order.name)) in notes:  # It names a command, and the page has a switch.
            notes.remove(reminder)
            result = result._replace(stays_disabled=True)
        return result._replace(message=" ".join([result.message, *notes]))


def _about_field(error: InvalidArgument) -> InvalidArgument:
    """Return an error about an argument as one about a field of the editor."""
    problem = "it has no entry. Type one, or clear the field." if error.problem == IS_EMPTY else error.problem
    return InvalidArgument(FIELD_LABELS.get(error.field, error.field), problem)


async def _at_a_gateway(cluster: Cluster) -> Cluster:
    """Return the same cluster, reached through a gateway.

    The witness refuses all changes, but it is the node of choice if the gateways are slow to report their status.
    """
    async with cluster.connect() as client:
        status = await client.status()
    if not status["is_witness"]:
        return cluster.at(status["node"])
    linked = {peer["node"] for peer in status["peers"] if peer["connected"]}
    for node in cluster.config.nodes:
        if node.id in linked and node.role != WITNESS:
            return cluster.at(node.id)
    raise RefusedError("no gateway answers, and a witness cannot make changes. Nothing was changed.")


async def _add(cluster: Cluster, order: Order, note: Progress) -> Result:
    expires_at = _expires_at(order)
    file = await _file_name(cluster, order.name)
    added = await add_wireguard_client(
        cluster,
        order.name,
        public_key=order.public_key,
        addresses=() if order.addresses is None else [order.addresses],
        label=order.label,
        preshared_key=_preshared_key(order),
        expires_at=expires_at,
        allow=_allow(order) or None,
        progress=note,
    )
    result = Result("done", f"Added {order.name}.", added.configuration, file_name=file, expires_ms=in_ms(expires_at))
    return result if order.public_key else _with_qr(result)  # An app refuses a code without a private key.


async def _update(cluster: Cluster, order: Order, note: Progress) -> Result:
    exclude: Literal[False] | None = None if order.allow is None else False  # The field has the whole list.
    change = client_change(label=order.label, expires_at=_expires_at(order), allow=_allow(order), exclude=exclude)
    wanted: dict[str, Any] = {}
    message = f"Updated {order.name}."
    if order.label is not None:
        wanted["label"] = order.label or None
    if order.expires is not None:
        wanted["expires_ms"] = in_ms(change.expires_at)
    if change.access is not None:
        wanted["allow"] = list(change.access.applied_to(()))
        message = f"{message} {_about_list(wanted['allow'])}"
    unchanged = Unchanged(order.name, order.seen, **wanted)
    await apply_change(cluster, order.name, change, precondition=unchanged, progress=note)
    return Result("done", message, expires_ms=in_ms(change.expires_at), saved=wanted)


def _about_list(allow: Sequence[str]) -> str:
    if allow:
        return f"Its allowed destinations are now {', '.join(allow)}."
    return "It is no longer restricted, so it reaches everything that the VPN offers."


async def _draft_key(cluster: Cluster, order: Order, _note: Progress) -> Result:
    change = client_change(new_key=True)
    unchanged = Unchanged(order.name, order.seen, key=None)
    draft = await draft_change(cluster, order.name, change, precondition=unchanged)
    result = _with_qr(Result("done", f"This is a new file for {order.name}.", draft.changed.configuration))
    ticket = f"{draft.changed.public_key} {draft.basis} {change.next_preshared_key}"
    file = await _file_name(cluster, order.name)
    return result._replace(ticket=ticket, file_name=file, stays_disabled=unchanged.is_withdrawn)


async def _commit_key(cluster: Cluster, order: Order, note: Progress) -> Result:
    assert order.ticket is not None
    public_key, _, rest = order.ticket.partition(" ")
    basis, _, secret = rest.partition(" ")
    change = client_change(public_key=public_key)._replace(next_preshared_key=given_preshared_key(secret))
    unchanged = Unchanged(order.name, seen=None)  # The basis says what the draft has seen.
    await apply_change(cluster, order.name, change, basis=basis, precondition=unchanged, progress=note)
    return Result("done", f"{order.name} has a new key.", stays_disabled=unchanged.is_withdrawn)


async def _disable(cluster: Cluster, order: Order, _note: Progress) -> Result:
    await disable_wireguard_client(cluster, order.name, precondition=Unchanged(order.name, order.seen))
    return Result("done", f"{order.name} is disabled.")


async def _enable(cluster: Cluster, order: Order, _note: Progress) -> Result:
    await enable_wireguard_client(cluster, order.name, precondition=Unchanged(order.name, order.seen, access="enabled"))
    return Result("done", f"{order.name} is enabled.")


async def _remove(cluster: Cluster, order: Order, note: Progress) -> Result:
    unchanged = Unchanged(order.name, order.seen, key=None)
    await remove_wireguard_client(cluster, order.name, progress=note, precondition=unchanged)
    return Result("done", f"{order.name} is removed.")


async def _move(cluster: Cluster, order: Order, _note: Progress) -> Result:
    moved = await move_wireguard_address(cluster, order.name)
    return Result("done", f"{moved.owner} holds the virtual IP, and has announced it. The clients follow.")


def _expires_at(order: Order) -> int | None:
    try:
        return None if order.expires is None else ComingTime().convert(order.expires, None, None)
    except click.BadParameter as problem:
        raise InvalidArgument("expires_at", problem.message) from None


def _preshared_key(order: Order) -> str | bool:
    if order.preshared_key is None:
        return False
    return True if order.preshared_key == GENERATE else order.preshared_key


def _allow(order: Order) -> list[str] | Literal[False] | None:
    if order.allow is None:
        return None
    return False if order.allow == UNRESTRICTED else [order.allow]


async def _file_name(cluster: Cluster, name: str) -> str:
    """Call this before the change, because a failure after it would lose the only copy of the key."""
    async with cluster.connect() as client:
        entries = (await client.read_table()).entries
    names = (entry.partition("/")[2] for entry in entries if entry.startswith((CLIENTS, DISABLED)))
    return file_name(check_name(name), names)


def _with_qr(result: Result) -> Result:
    assert result.configuration is not None
    try:
        return result._replace(qr=qr_modules(result.configuration))
    except CommandError as problem:
        return result._replace(message=f"{result.message} Use its file, because {problem}.")


_ACTIONS: Mapping[str, Callable[[Cluster, Order, Progress], Awaitable[Result]]] = {
    "add": _add,
    "update": _update,
    "draft-key": _draft_key,
    "commit-key": _commit_key,
    "disable": _disable,
    "enable": _enable,
    "remove": _remove,
    "move": _move,
}
