"""How a command exits: with a status and, on failure, one line on stderr that says what to do.

The statuses are 0 for success, 1 for an error, 2 for bad usage or configuration, 3 for a missing majority, 4 for a
rejected operation and 5 for an unknown outcome. Status 6 means a partial success: `raftstore status` uses it for a
degraded cluster, `raftstore audit` if not all nodes could confirm the answer, `raftstore wireguard import` if it
skipped peers, and `raftstore wireguard probe` if a ping fails after the handshake. With `-o json`, the outcome is also
printed as an object on stdout, so that scripts need not parse messages.

If the reader of stdout leaves early, as `head` does, the command exits silently with 141. A command that thereby loses
something, such as a private key or a backup, raises a Failure instead.
"""

import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import IO, Any

import click

from raftstore.cli.help import TaskGroup
from raftstore.client import CertificateEnded, Forbidden, NoAnswer, Unreachable
from raftstore.client.reading import NameUnresolved
from raftstore.errors import (
    ChangeUnknown,
    ConfigError,
    InvalidArgument,
    OutcomeUnknown,
    RaftstoreError,
    Rejected,
    Unavailable,
)
from raftstore.excerpts import abridged
from raftstore.manage.errors import (
    CHECK_DNS,
    RENEW,
    DamagedBackupError,
    NoNodeAnswersError,
    ProcedureError,
    RefusedError,
)
from raftstore.manage.starting import service_start
from raftstore.system.shell import shell_command
from raftstore.types import Reason

OUTPUT = "raftstore.output"  # the key under which click's context stores the value of --output
UNPRINTED = "raftstore.unprinted"  # the same for an error of stdout that must wait until the work is done
OK, ERROR, USAGE, NO_QUORUM, REJECTED, UNKNOWN, DEGRADED = range(7)
TRY_AGAIN = 75  # only from `raftstore run`, for a cause that may be temporary. It is EX_TEMPFAIL of sysexits.h.
READER_LEFT = 141  # what a shell reports for a program that SIGPIPE has ended

_UNPROVEN = (Reason.NO_QUORUM, Reason.LEASE_LOST)  # the node cannot currently prove that it may act

# What each reason means and what to do next. The comments of `Reason` have the details.
_ADVICE = {
    Reason.VERSION_MISMATCH: "The session has changed since you read it. Check it again, and pass its current version",
    Reason.SESSION_NOT_FOUND: "No session has this id. `raftstore session list` lists all sessions",
    Reason.SESSION_EXISTS: "A session with this id already exists. `raftstore session get` shows it",
    Reason.SESSION_EXPIRED: "The session has expired, and will be terminated soon. Create a new one",
    Reason.SESSION_TERMINATED: "The session has ended. To revive it, pass its version to `session create`",
    Reason.SESSION_FROZEN: "The session is being moved. Wait until its new owner resumes it or the move is undone",
    Reason.INVALID_TRANSITION: "The session's state does not allow this. For example, it cannot move to its owner",
    Reason.OWNER_STILL_LIVE: "Its owner may still act for the session. Try again after timing.lease_ttl_ms",
    Reason.NODE_DRAINING: "A draining node takes no sessions. Use another one with --node, or `raftstore undrain`",
    Reason.NODE_NOT_LIVE: "A required node is down or has no lease. `raftstore status` shows which",
    Reason.NODE_FENCED: "A newer process is running under this node's id. Find both and stop one of them",
    Reason.REPLAY_DETECTED: "The nonce must be greater than all previous ones",
    Reason.TOKENS_EXHAUSTED: "The session cannot store any more tokens. Its client must log in again",
    Reason.EPOCH_MISMATCH: "The session has had a new owner, handle or life since then",
    Reason.REQUEST_EXPIRED: "The operation reached the cluster too late. Try again",
    Reason.NO_QUORUM: "`raftstore status` shows which nodes are missing",
    Reason.LEASE_LOST: "This is normal just after a node starts. If it persists, check `raftstore status`",
    Reason.CHANGE_REFUSED: "`raftstore status` and `raftstore member list` show the current state",
    Reason.OVERLOADED: "Try again in a moment",
    Reason.NOT_RELEASED: "Check the gateway's log, and try again",
    Reason.NODE_STOPPING: "Use another node with --node",
}


class Failure(click.ClickException):
    """Exits with one line on stderr and an exit status. With `-o json`, `body` is printed on stdout."""

    def __init__(self, message: str, exit_code: int = ERROR, body: Mapping[str, object] | None = None) -> None:
        lines = filter(None, map(str.strip, message.splitlines()))
        super().__init__(abridged(" ".join(lines)))  # Keep other whitespace, which may be part of a path or a label.
        self.exit_code = exit_code  # type: ignore[misc]  # click declares it for the class and reads it here
        self.body = body

    def show(self, file: IO[Any] | None = None) -> None:
        if self.body is not None:
            with suppress(OSError):  # The message and the status matter more.
                click.echo(json.dumps({key: _abridged_value(value) for key, value in self.body.items()}))
        with suppress(OSError):
            click.echo(f"raftstore: {self.message}", err=True, file=file)


def _abridged_value(value: object) -> object:
    return abridged(value) if isinstance(value, str) else value


class Commands(TaskGroup):
    """The top-level command group. It converts raftstore's expected errors into a Failure.

    Any other error is a bug in raftstore and shows its traceback.
    """

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Read the top-level options. This prints the answer to --help and --version."""
        with _exiting(ctx):
            return super().parse_args(ctx, args)

    def invoke(self, ctx: click.Context) -> Any:
        """Run the chosen command."""
        with _exiting(ctx):
            result = super().invoke(ctx)
            if UNPRINTED in ctx.meta:
                raise ctx.meta[UNPRINTED]
            return result


@contextmanager
def _exiting(ctx: click.Context) -> Iterator[None]:
    try:
        yield
    except BrokenPipeError:
        raise click.exceptions.Exit(READER_LEFT) from None
    except (Failure, RaftstoreError, OSError) as problem:
        failure = failure_of(problem)
        if ctx.meta.get(OUTPUT) != "json":
            failure.body = None
        raise failure from None
    except click.UsageError as problem:
        message = problem.format_message()
        if abridged(message) == message:
            raise
        raise click.UsageError(abridged(message), problem.ctx) from None


def failure_of(problem: Failure | RaftstoreError | OSError) -> Failure:
    """Map an error to the command's message and exit status."""
    match problem:
        case Failure():
            return problem
        case OSError():
            name = f"{problem.filename}: " if problem.filename else ""
            text = f"{name}{problem.strerror or problem}"
            return Failure(_sentences(text, *problem.__notes__) if hasattr(problem, "__notes__") else text)
        case RefusedError():
            return Failure(str(problem), ERROR, {"outcome": "refused", "problem": str(problem)})
        case NoNodeAnswersError():
            return Failure(str(problem), ERROR, {"outcome": "unreachable", "nodes": problem.reasons})
        case DamagedBackupError():
            return Failure(str(problem), ERROR, {"whole": False})
        case ProcedureError():
            return Failure(str(problem))
        case ConfigError():
            return Failure(str(problem), USAGE, {"outcome": "invalid", "problem": str(problem)})
        case InvalidArgument():
            body = {"outcome": "invalid", "field": problem.field, "problem": problem.problem}
            return Failure(str(problem), USAGE, body)
        case Rejected():
            return _rejected(problem)
        case Unavailable():
            code = NO_QUORUM if problem.reason in _UNPROVEN else ERROR
            effect = getattr(problem, "__notes__", ["Nothing was changed"])  # A procedure notes its earlier steps.
            text = _sentences(f"unavailable: {problem}", *effect, _ADVICE.get(problem.reason))
            return Failure(text, code, problem.as_dict())
        case OutcomeUnknown():
            ask = _how_to_find_out(problem)
            text = _sentences(f"outcome unknown: {problem.reason}", "The operation may have happened", ask)
            return Failure(text, UNKNOWN, problem.as_dict())
        case ChangeUnknown():
            text = _sentences(f"outcome unknown: {problem}", "Check `raftstore member list`, or run this again")
            return Failure(text, UNKNOWN, {"outcome": "unknown", "op_id": None})
        case NoAnswer() if problem.may_have_happened:
            look = "Check `raftstore session get` or `raftstore status` before you try again"
            text = _sentences(f"outcome unknown: {problem}", "The operation may have happened", look)
            return Failure(text, UNKNOWN, {"outcome": "unknown", "op_id": None})
        case Unreachable():
            body = {"outcome": "unreachable", "endpoint": problem.endpoint, "detail": problem.detail}
            start = (
                f"If the node is not running, start it with `{service_start('ID')}`, or, if it is not installed as a "
                "service, with `raftstore run --node ID`"
            )
            advice = {CertificateEnded: RENEW, NameUnresolved: CHECK_DNS}.get(type(problem), start)
            return Failure(_sentences(str(problem), "Nothing was sent", advice), ERROR, body)
        case _:
            outcome = "forbidden" if isinstance(problem, Forbidden) else "error"
            return Failure(str(problem), ERROR, {"outcome": outcome, "problem": str(problem)})


def _how_to_find_out(problem: OutcomeUnknown) -> str:
    ask = f"Check again shortly with `{shell_command('raftstore outcome', problem.op_id)}`"
    if problem.session_id is None:
        return ask
    look = shell_command("raftstore session get", problem.session_id)
    took_several_operations = not problem.op_id.seq
    return f"Check with `{look}`, or run this again" if took_several_operations else f"{ask} or `{look}`"


def _rejected(problem: Rejected) -> Failure:
    session = problem.session
    now = None
    if session is not None:
        now = f"{session.session_id} is {session.state.name} at {session.owner}"
        now += f", epoch {session.epoch}, version {session.state_version}"
    where = problem.owner_address and f"Clients reach {problem.owner} at {problem.owner_address}"
    conflicts = problem.reason is Reason.OWNERSHIP_CONFLICT
    advice = f"Ask that node with --node {problem.owner}" if conflicts else _ADVICE.get(problem.reason)
    why = f"{problem.reason}: {problem.detail}" if problem.detail else problem.reason
    explanation = [now, where, advice]
    if problem.reason is Reason.NODE_NOT_LIVE:  # A procedure may have noted which node it is.
        explanation = getattr(problem, "__notes__", explanation)
    elif conflicts:  # A command may have noted better advice.
        explanation = [now, where, *getattr(problem, "__notes__", [advice])]
    return Failure(_sentences(f"rejected: {why}", *explanation), REJECTED, problem.as_dict())


def _sentences(*parts: str | None) -> str:
    return " ".join(f"{part.rstrip('.')}." for part in parts if part)
