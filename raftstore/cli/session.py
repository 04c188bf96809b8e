"""`raftstore session`: one command for each session operation, and commands that inspect sessions."""

import asyncio
import functools
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import click

from raftstore.cli.exits import USAGE, Failure
from raftstore.cli.notes import (
    explain_placeholders,
    gone_owners,
    placeholders_in,
    warn_if_stale,
    warn_of_gone_owners,
)
from raftstore.cli.output import (
    print_progress,
    session_pairs,
    show,
    table_of_one,
)
from raftstore.cli.session_end import run_end
from raftstore.cli.session_list import list_
from raftstore.cli.target import STDIN, Option, Target, api_command, slow_command
from raftstore.client import Client, Forbidden, Placed
from raftstore.config import NodeConfig
from raftstore.errors import InvalidArgument, RaftstoreError, Rejected
from raftstore.manage.explaining import service_of
from raftstore.manage.views import NOT_IN_FILE, Unanswered, View, is_lost_to_majority
from raftstore.protocol.ops import NUMBER_MAX, SESSION_VALUE_BYTES_MAX, is_id
from raftstore.status import Explanation, Status
from raftstore.system.durations import format_exact_duration
from raftstore.system.shell import quoted
from raftstore.system.text_files import expanded
from raftstore.system.time_options import Duration
from raftstore.types import POLICIES, Binding, Reason

TTL_MAX = "sessions.ttl_max_ms"


@click.group(commands=[list_])
def session() -> None:
    """Inspect, create, move and terminate sessions.

    Most changes name the version that they expect. If the session has changed in the meantime, the cluster rejects the
    request, so you never overwrite a change that you have not seen.

    Operations that only the owner can perform are sent to the owner, unless you name a node with --node.

    \b
      raftstore session create alice --binding t1 udp 198.51.100.7:51820
      raftstore session get alice
      raftstore session detach alice --expected-version 1
      raftstore session migrate alice --expected-version 2 --to vpn-2
    """


_id = click.argument("session_id", metavar="ID")
_maybe_id = click.argument("session_id", metavar="[ID]", required=False)


def _version_option(required: bool, text: str) -> Option:
    return click.option("--expected-version", "-e", required=required, type=click.IntRange(1, 2**53 - 1), help=text)


_version = _version_option(True, "The session's expected current version. `session get` shows it.")
_nonce = click.option(
    "--nonce", type=click.IntRange(0), help="A number greater than all previous nonces, and below 2**53."
)
_ttl = click.option(
    "--ttl",
    "ttl_ms",
    type=Duration("ms", 0, NUMBER_MAX, whole=True, needs_unit=True),  # Only the cluster knows its bounds.
    help="How long it lives unless renewed: 90s, 15m, 1h30m, 7d. [default: sessions.ttl_default_ms of cluster.conf]",
)
_policy = click.option(
    "--policy",
    type=click.Choice(POLICIES),
    help="If its owner is lost, let the session wait (deny) or end (terminate). [default: partition_policy]",
)


def _read_value(ctx: click.Context, param: click.Parameter, name: str | None) -> bytes | None:
    """Read a session's value from a file or from stdin.

    The value comes from a file, because any user on the machine can read a command's arguments.
    """
    if name is None:
        return None
    with click.open_file(name if name == STDIN else str(expanded(name)), "rb") as file:
        value: bytes = file.read(SESSION_VALUE_BYTES_MAX + 1)
    if len(value) > SESSION_VALUE_BYTES_MAX:
        raise click.BadParameter(f"a value can be at most {SESSION_VALUE_BYTES_MAX} bytes, and this file is larger")
    return value


def _value_option(required: bool = False) -> Option:
    return click.option(
        "--value-file",
        "value",
        metavar="FILE",
        required=required,
        callback=_read_value,
        help=f"The file with the session's value, of at most {SESSION_VALUE_BYTES_MAX} bytes, or - for standard input.",
    )


def _reason_option(default: str) -> Option:
    help_text = "The reason, for the audit trail: up to 64 ASCII characters. Spaces become underscores."
    return click.option("--reason", default=default, callback=_join_words, help=help_text)


def _join_words(ctx: click.Context, param: click.Parameter, reason: str) -> str:
    """Join the words of a reason, because the cluster accepts only one. The node reports any other problem."""
    joined = "_".join(reason.split())
    if joined == reason or not is_id(joined):
        return reason
    print_progress(f"A reason cannot contain spaces, so it becomes {joined}.")
    return joined


def _binding_option(required: bool = False) -> Option:
    return click.option(
        "--binding",
        "-b",
        nargs=3,
        required=required,
        metavar="TRANSPORT PROTO REMOTE",
        callback=lambda ctx, param, value: value and Binding(*value),
        help="The transport over which the client can be reached, such as t1 udp 198.51.100.7:51820.",
    )


def _operation(*options: Option, at_owner: bool = False) -> Callable[[Callable[[], None]], click.Command]:
    """Build the command for a session operation from a function that supplies its name and help text.

    The options are the operation's arguments. The command sends them to the node and shows the resulting session.
    `at_owner` means that only the session's owner can perform the operation.
    """

    def command(described: Callable[[], None]) -> click.Command:
        @functools.wraps(described)
        def run(target: Target, **arguments: Any) -> None:
            async def change(client: Client) -> tuple[Placed, int]:
                status = await client.status()  # A later failure could hide the outcome.
                try:
                    found = await client.op(described.__name__, timeout_ms=target.timeout_ms, **arguments)
                except InvalidArgument as refusal:
                    if refusal.field == "ttl_ms" and arguments["ttl_ms"] is not None:
                        await _explain_ttl(client, arguments["ttl_ms"], refusal)
                    raise
                except Rejected as refusal:
                    if "operator" in arguments and not target.config.is_sticky:
                        _advise_end(arguments["session_id"], refusal, status)
                    raise
                return found, max(status["cluster_time_ms"], found.session.created_at_ms)

            if at_owner and (target.config.is_sticky or not arguments.get("operator")):
                _show(target, *_ask_owner(target, arguments["session_id"], change, avoid=arguments.get("to")))
            else:
                _show(target, *target.ask(change))

        function = api_command(run)
        for option in reversed(options):
            function = option(function)
        return session.command(described.__name__.replace("_", "-"))(function)

    return command


async def _explain_ttl(client: Client, ttl_ms: int, refusal: InvalidArgument) -> None:
    """Raise a failure that names the bound of `--ttl` in units, because the node's refusal has only milliseconds.

    Returns if that bound cannot be read.
    """
    body = {"outcome": "invalid", "field": refusal.field, "problem": refusal.problem}
    if ttl_ms < 1:
        raise Failure("--ttl must be at least 1 ms.", USAGE, body) from None
    try:
        cluster_map = await client.cluster_map()
    except RaftstoreError:
        return
    if cluster_map is None:
        return
    most_ms = int(dict(cluster_map.settings)[TTL_MAX])
    if ttl_ms > most_ms:
        text = f"--ttl can be at most {format_exact_duration(most_ms)}, which is the setting {TTL_MAX}."
        raise Failure(text, USAGE, body) from None


def _advise_end(session_id: str, refusal: Rejected, status: Status) -> None:
    """If the refusal is that another node owns the session, add advice that also works when that node is dead."""
    owner = refusal.owner
    if refusal.reason is not Reason.OWNERSHIP_CONFLICT or owner is None:
        return
    end = f"`raftstore session end {quoted(session_id)}`"
    if is_lost_to_majority(owner, [status]):
        refusal.add_note(f"The cluster cannot reach {owner}. Use {end}, which works without it")
    else:
        refusal.add_note(f"Ask that node with --node {owner}, or use {end}, which works at any node")


def _show(target: Target, found: Placed, now_ms: int, **more: object) -> None:
    pairs = [*session_pairs(found.session, now_ms), ("preferred owner", found.preferred_owner)]
    show(target.output, {"session": found.as_dict(), **more}, table_of_one(pairs))
    if target.output != "json":
        explain_placeholders(placeholders_in([found.session]))


@session.command()
@_id
@click.option("--local", is_flag=True, help="Read the node's replica, which may be stale but needs no majority.")
@api_command
def get(target: Target, session_id: str, local: bool) -> None:
    """Show the current state of a session. If its owner is gone, the command says so on stderr."""

    async def look(client: Client) -> tuple[Placed, Status]:
        consistency = "local" if local else "linearizable"
        if local:  # This comes first, because "not found" may be stale too.
            warn_if_stale(await client.status(), "its answer")
        found = await client.look(session_id, consistency=consistency, timeout_ms=target.timeout_ms)
        return found, await client.status()

    needs_owner = target.config.is_sticky and not local  # The session exists on no other sticky node.
    found, status = _ask_owner(target, session_id, look) if needs_owner else target.ask(look)
    gone = gone_owners(status, [found.session])
    _show(target, found, status["cluster_time_ms"], gone_owners=gone)
    warn_of_gone_owners(gone)


@_operation(
    _maybe_id,
    _binding_option(),
    _ttl,
    _policy,
    _value_option(),
    _version_option(False, "Revive a session that ended at this version. `session get` shows it."),
)
def create() -> None:
    """Create a session. The node that handles the request becomes its owner.

    If you omit ID, the node generates one, and the output shows it. With strategy "sticky", you must omit it.
    """


@_operation(
    _id,
    _binding_option(required=True),
    _nonce,
    click.option(
        "--create/--no-create",
        default=True,
        help="Whether to create a session that does not exist, or revive one that has ended.",
    ),
    click.option(
        "--expected-epoch",
        type=click.IntRange(1, NUMBER_MAX),
        help="The session's expected current epoch. With this option, nothing is created.",
    ),
    _ttl,
    _policy,
    _value_option(),
    click.option(
        "--login",
        envvar="RAFTSTORE_LOGIN",
        help="For a hook's connect script: the places and credentials of this login. [default: RAFTSTORE_LOGIN]",
    ),
)
def attach() -> None:
    """Bring the session to the node that its client has connected to.

    The node creates the session or obtains it from its owner, and binds the transport. --ttl, --policy and --value-file
    apply only to a new session. For a client that is only resuming its session, add --no-create.
    """


@_operation(_id, _version, _binding_option(required=True), _nonce, at_owner=True)
def reattach() -> None:
    """Replace the session's transport. Only the owner can do this."""


@_operation(_id, _version, _reason_option("DETACHED"), at_owner=True)
def detach() -> None:
    """Release the transport. The client can reattach for a limited time.

    That time is the setting sessions.reattach_window_ms. After it, the session is terminated.
    """


@_operation(_id, _version, _ttl, at_owner=True)
def renew() -> None:
    """Give the session a new TTL, starting now.

    Without --ttl, a session that has more than the default left keeps its time.
    """


@_operation(_id, _version, _value_option(required=True), at_owner=True)
def set_value() -> None:
    """Replace the value that the session carries for its next owner. Only the owner can do this.

    No command shows a value. Programs read it through the library or the HTTP API.
    """


@_operation(
    _id,
    _version,
    click.option("--to", required=True, metavar="NODE", help="The node that becomes the new owner."),
    at_owner=True,
)
def migrate() -> None:
    """Move the session to another node. Only the owner can do this.

    The session loses its transport. A node started with `raftstore run` resumes the session automatically, and the
    client can then reattach there.
    """


@_operation(_id, _version, _binding_option(), at_owner=True)
def resume() -> None:
    """Resume a migrated session on its new owner.

    Nodes started with `raftstore run` do this automatically.
    """


@_operation(_id, _version, _binding_option())
def failover() -> None:
    """Take over a session whose owner has failed. The node that handles the request becomes the owner.

    The cluster rejects this with OWNER_STILL_LIVE until the lease of the old owner has expired, because that node may
    act for the session until then.
    """


@_operation(
    _id,
    _version,
    _reason_option("POLICY"),
    click.option("--operator", is_flag=True, help="Allow this on any node, not just the owner."),
    at_owner=True,
)
def terminate() -> None:
    """Terminate the session. `session create ID` can revive it, given its version.

    This does not wait until the user is off the network. The owner may serve the session for a moment longer, or until
    its lease expires if it is cut off. `session end` waits for that, and also works if the owner is dead.
    """


@session.command()
@click.argument("session_ids", metavar="ID...", nargs=-1, required=True)
@_reason_option("POLICY")
@click.option(
    "--force",
    is_flag=True,
    help="End it even if its owner fails to release it. A hook that cannot release a client closes its gate for all.",
)
@slow_command
def end(target: Target, session_ids: tuple[str, ...], reason: str, force: bool) -> None:
    """End sessions, and wait until nobody serves them.

    This needs no version, and you can repeat it. If an owner is dead, paused or cut off, it takes up to a lease. If a
    node cannot do it, the command asks another. Only exit status 0 means that none of the sessions is served.

    Disable the account first, or its client can log in again. For a WireGuard client, run `wireguard disable` first.
    """
    run_end(target, session_ids, reason, force)


@session.command()
@_id
@api_command
def explain(target: Target, session_id: str) -> None:
    """Show who owns the session, whether the owner acts for it, its last moves, and why a reattach would be refused.

    The last five moves come from the audit trail of the node that answers. If some may be missing, the output says why,
    and JSON has that under "moves_lacking". The exit status stays 0.
    """
    # The readers of the audit trail take long to import, and no other command here needs them.
    from raftstore.cli.session_explain import show_explanation
    from raftstore.manage.audit.moves import Moves, last_moves

    async def look(client: Client) -> Explanation:
        warn_if_stale(await client.status(), "its answer")
        found = await client.explain(session_id)
        if found["session"] is None:
            await client.get(session_id)  # This raises the reason, unless the node was merely lagging.
            found = await client.explain(session_id)
        return found

    found = _ask_owner(target, session_id, look) if target.config.is_sticky else target.ask(look)
    if found["session"] is None:  # The cluster forgot it between the two requests.
        raise Rejected(Reason.SESSION_NOT_FOUND, session_id=session_id)

    async def ask(node_id: str) -> Explanation:
        async with target.at(node_id).connect() as client:
            return await client.explain(session_id)

    service = asyncio.run(service_of(found, ask))
    found["unserved"] = service.unserved
    if service.doubt:
        print_progress(service.doubt)
    moves = Moves()
    if not target.config.is_sticky:  # There, sessions never move.
        moves = last_moves(target, found["node"], session_id, found["owned_since_index"] or 0)
    show_explanation(target.output, found, found["session"], service, moves)


def _ask_owner[T](
    target: Target, session_id: str, work: Callable[[Client], Awaitable[T]], *, avoid: str | None = None
) -> T:
    """Run `work` with a client for the session's owner, or for the node that --node names, and return the result.

    The owner is looked up first, because a refusal by another node would be recorded in the audit trail. A stale answer
    is harmless: the cluster checks the owner and version when it applies an operation.

    If the owner is unreachable, another node gets the request, so that the command fails with the cluster's refusal.
    The same applies if the owner is `avoid`, the node that the session is meant to move to.
    """
    if target.node_id is not None:
        return target.ask(work)

    async def run() -> T:
        async with target.connect() as client:
            found = await client.explain(session_id)
            owner = found.get("owner")
            if owner not in (None, found.get("node"), avoid):
                with suppress(Forbidden):  # A gateway's certificate is valid for one node only. Nothing has happened.
                    if node := await _if_it_answers(target, client, str(owner)):
                        async with target.client(node) as at_owner:
                            return await work(at_owner)
            return await work(client)

    return asyncio.run(run())


async def _if_it_answers(target: Target, client: Client, owner: str) -> NodeConfig | None:
    """Return the owner's table in cluster.conf. If the owner is unreachable from here, report why and return None."""
    node = target.config.node(owner) if owner in target.config.node_ids else None
    status: View
    if node is None:
        status = Unanswered(NOT_IN_FILE)
    elif target.status_timeout_s is None and is_lost_to_majority(owner, [await client.status()]):
        status = (await target.ask_all())[owner]  # This waits only briefly for a lost node.
    else:
        status = await target.status_of(node)
    if not isinstance(status, Unanswered):
        return node
    advice = "" if target.config.is_sticky else " If it is gone, `raftstore status` says how to take its sessions over."
    print_progress(f"The owner {owner} does not answer ({status.reason}).{advice}")
    return None
