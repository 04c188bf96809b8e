"""`raftstore session list` prints each page as it arrives, so its memory does not grow with the number of sessions."""

from collections.abc import Sequence
from typing import Any

import click
from click.core import ParameterSource

from raftstore.cli.exits import Failure, failure_of
from raftstore.cli.notes import explain_placeholders, gone_owners, placeholders_in, warn_of_gone_owners, warn_of_stale
from raftstore.cli.output import SESSION_HEADINGS, print_progress, session_row
from raftstore.cli.paged_output import PagedJson, PagedTable
from raftstore.cli.target import Target, api_command
from raftstore.client import Client, Placed
from raftstore.errors import RaftstoreError, Unavailable
from raftstore.status import Status
from raftstore.system.shell import quoted
from raftstore.types import Reason, SessionState

PAGE_MAX = 1_000  # the most sessions that a node lists in one response


@click.command("list")
@click.option("--owner", metavar="NODE", help="List only this node's sessions.")
@click.option(
    "--state", type=click.Choice(SessionState, case_sensitive=False), help="List only the sessions in this state."
)
@click.option("--prefix", metavar="TEXT", help="List only the ids that begin with this, such as bob/.")
@click.option("--limit", type=click.IntRange(1, PAGE_MAX), default=100, help="List at most this many.")
@click.option("--after", metavar="ID", help="Start after this id, to get the next page.")
@click.option("--all", "wants_all", is_flag=True, help="List every page, instead of stopping at --limit.")
@api_command
def list_(target: Target, limit: int, after: str | None, wants_all: bool, **filters: Any) -> None:
    """List sessions, sorted by id.

    The list is up to date, and includes terminated sessions. If the node has no majority, it comes from that node's
    replica instead. The command then says on stderr that it may be stale, and JSON has "may_be_stale": true. It also
    says on stderr if an owner has no lease, and JSON names that node under "gone_owners".

    --all prints each page as it arrives. If one fails, so does the command, and its JSON is left unclosed.

    With WireGuard gateways, each enabled client has a session, connected or not. @address is the virtual IP.
    """
    if wants_all and click.get_current_context().get_parameter_source("limit") is ParameterSource.COMMANDLINE:
        raise click.UsageError("--all lists every session, so leave out either --all or --limit.")

    async def print_pages(client: Client) -> None:
        listing = _Listing(target, await client.status(), filters)
        size = PAGE_MAX if wants_all else limit
        last = after
        while True:
            page = await listing.read(client, size, last)
            listing.print(page)
            last = page[-1].session.session_id if len(page) == size else None
            if last is None or not wants_all:
                return listing.finish(last)

    target.ask(print_pages)


class _Listing:
    """One run of the command. It keeps only what it will say after the last page."""

    def __init__(self, target: Target, status: Status, filters: dict[str, Any]) -> None:
        self._target = target
        self._status = status
        self._filters = filters
        self._table = PagedTable(SESSION_HEADINGS)
        self._json = PagedJson("sessions")
        self._may_be_stale = not status["quorum"]
        self._last_printed: str | None = None
        self._gone: set[str] = set()
        self._placeholders: dict[str, None] = {}  # in the order in which they appear

    async def read(self, client: Client, limit: int, after: str | None) -> list[Placed]:
        try:
            return await self._read(client, {"limit": limit, "after": after, "timeout_ms": self._target.timeout_ms})
        except RaftstoreError as problem:
            if self._last_printed is None:
                raise
            failure = failure_of(problem)
            resume = f"The list is incomplete. To get the rest, add --after {quoted(self._last_printed)}"
            raise Failure(f"{failure.message.rstrip('.')}. {resume}", failure.exit_code) from None

    async def _read(self, client: Client, options: dict[str, Any]) -> list[Placed]:
        try:
            if not self._may_be_stale:
                return await client.list_placed(consistency="linearizable", **options, **self._filters)
        except Unavailable as refusal:
            if refusal.reason is Reason.OVERLOADED:
                raise
            self._may_be_stale = True
        return await client.list_placed(consistency="local", **options, **self._filters)

    def print(self, page: Sequence[Placed]) -> None:
        sessions = [placed.session for placed in page]
        self._gone.update(gone_owners(self._status, sessions))
        if self._target.output == "json":
            self._json.print([placed.as_dict() for placed in page])
        else:
            self._table.print([session_row(one) for one in sessions])
            self._placeholders |= dict.fromkeys(placeholders_in(sessions))
        if sessions:
            self._last_printed = sessions[-1].session_id

    def finish(self, more_after: str | None) -> None:
        gone = sorted(self._gone)
        if self._target.output == "json":
            self._json.close({"next": more_after, "gone_owners": gone, "may_be_stale": self._may_be_stale})
        explain_placeholders(self._placeholders)
        if self._may_be_stale:
            warn_of_stale(self._status["node"], "these rows")
        warn_of_gone_owners(gone)
        if self._last_printed is None and (self._filters["prefix"] or "").endswith("*"):
            print_progress("--prefix takes no wildcards. Leave out the *.")
        if more_after is not None and self._target.output != "json":
            print_progress(f"There may be more sessions. To see them, use --all, or add --after {quoted(more_after)}")
