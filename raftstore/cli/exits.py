"""How a command ends: with an exit status and, if something went wrong, one line on stderr that says what to do.

The statuses are 0 for success, 1 for an error, 2 for wrong usage or configuration, 3 for a missing majority, 4 for a
rejected operation and 5 for an unknown outcome. `raftstore status` uses 6 for a cluster that serves although something
in it does not, `raftstore audit` if not all nodes could confirm its answer, `raftstore wireguard import` if it has left
peers out, and `raftstore wireguard probe` if a ping fails after the handshake. With `-o json` the outcome is also
printed as an object on stdout, so that a script does not have to read sentences.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import IO, Any

import click

from raftstore.cli.help import TaskGroup
from raftstore.client import CertificateEnded, Forbidden, NoAnswer, Unreachable
from raftstore.errors import (
    ChangeUnknown,
    ConfigError,
    InvalidArgument,
    OutcomeUnknown,
    RaftstoreError,
    Rejected,
    Unavailable,
)
from raftstore.manage.errors import RENEW, DamagedBackupError, NoNodeAnswersError, ProcedureError, RefusedError
from raftstore.system.shell import shell_command
from raftstore.types import Reason

OUTPUT = "raftstore.output"  # where click keeps what the option --output says, until the command has ended
OK, ERROR, USAGE, NO_QUORUM, REJECTED, UNKNOWN, DEGRADED = range(7)
TRY_AGAIN = 75  # only from `raftstore run`, for a gateway that has given up. It is EX_TEMPFAIL of sysexits.h.

_UNPROVEN = (Reason.NO_QUORUM, Reason.LEASE_LOST)  # the node cannot prove now that it may act

# What each reason means and what to do next. `docs/trouble.md` says more.
_ADVICE = {
    Reason.VERSION_MISMATCH: "The session has changed since you looked. Decide again and name its present version",
    Reason.SESSION_NOT_FOUND: "No session has this id. `raftstore session list` shows all that exist",
    Reason.SESSION_EXISTS: "A session has this id already. `raftstore session get` shows it",
    Reason.SESSION_EXPIRED: "The session's time is over, and the cluster will end it soon. Create another session",
    Reason.SESSION_TERMINATED: "The session has ended. To begin it again, name its version with `session create`",
    Reason.SESSION_FROZEN: "The session is being moved. Wait until its new owner resumes it or the move is undone",
    Reason.INVALID_TRANSITION: "The session does not allow this now. For example, it cannot move to its present owner",
    Reason.OWNER_STILL_LIVE: "Its owner may still act for the session. Try again when timing.lease_ttl_ms have passed",
    Reason.NODE_DRAINING: "A draining node takes no sessions. Use another one with --node, or `raftstore undrain`",
    Reason.NODE_NOT_LIVE: "A node that this needs is down or has no lease. `raftstore status` shows which",
    Reason.NODE_FENCED: "A newer process runs under this node's id. Find both and stop one of them",
    Reason.REPLAY_DETECTED: "The nonce must be greater than every one before it",
    Reason.TOKENS_EXHAUSTED: "The session remembers no more tokens. Its client must log in again",
    Reason.EPOCH_MISMATCH: "The session has had another owner since, or has begun anew",
    Reason.REQUEST_EXPIRED: "The operation reached the cluster too late. Try again",
    Reason.NO_QUORUM: "`raftstore status` shows which nodes are missing",
    Reason.LEASE_LOST: "After a start this passes by itself. If it does not, look at `raftstore status`",
    Reason.CHANGE_REFUSED: "`raftstore status` and `raftstore member list` show how things are now",
    Reason.OVERLOADED: "Try again in a moment",
    Reason.NOT_RELEASED: "Look at the log of the gateway, and try again",
    Reason.NODE_STOPPING: "Use another node with --node",
}


class Failure(click.ClickException):
    """Ends a command with one line on stderr and an exit status. `body` is printed on stdout, for `-o json`."""

    def __init__(self, message: str, exit_code: int = ERROR, body: Mapping[str, object] | None = None) -> None:
        lines = filter(None, map(str.strip, message.splitlines()))
        super().__init__(" ".join(lines))  # Other white space stays, because it may belong to a path or a label.
        self.exit_code = exit_code  # type: ignore[misc]  # click declares it for the class and reads it here
        self.body = body

    def show(self, file: IO[Any] | None = None) -> None:
        if self.body is not None:
            click.echo(json.dumps(self.body))
        click.echo(f"raftstore: {self.message}", err=True, file=file)


class Commands(TaskGroup):
    """The group of all commands. It turns the errors that raftstore raises on purpose into a Failure.

    Any other error is a bug in raftstore and shows its traceback.
    """

    def invoke(self, ctx: click.Context) -> Any:
        """Run the chosen command."""
        try:
            return super().invoke(ctx)
        except BrokenPipeError:
            raise  # The reader has seen enough, as `head` does. Then click ends without a word.
        except (Failure, RaftstoreError, OSError) as problem:
            failure = _failure_of(problem)
            if ctx.meta.get(OUTPUT) != "json":
                failure.body = None
            raise failure from None


def _failure_of(problem: Failure | RaftstoreError | OSError) -> Failure:
    """What the command says and with which status it exits, for each outcome."""
    match problem:
        case Failure():
            return problem
        case OSError():
            name = f"{problem.filename}: " if problem.filename else ""
            return Failure(f"{name}{problem.strerror or problem}")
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
            text = _sentences(f"outcome unknown: {problem}", "`raftstore member list` tells. You may run this again")
            return Failure(text, UNKNOWN, {"outcome": "unknown", "op_id": None})
        case NoAnswer() if problem.may_have_happened:
            look = "Look with `raftstore session get` or `raftstore status` before you try again"
            text = _sentences(f"outcome unknown: {problem}", "The operation may have happened", look)
            return Failure(text, UNKNOWN, {"outcome": "unknown", "op_id": None})
        case Unreachable():
            body = {"outcome": "unreachable", "endpoint": problem.endpoint, "detail": problem.detail}
            start = "If the node does not run, start it with `raftstore run --node ID`"
            advice = RENEW if isinstance(problem, CertificateEnded) else start
            return Failure(_sentences(str(problem), "Nothing was sent", advice), ERROR, body)
        case _:
            outcome = "forbidden" if isinstance(problem, Forbidden) else "error"
            return Failure(str(problem), ERROR, {"outcome": outcome, "problem": str(problem)})


def _how_to_find_out(problem: OutcomeUnknown) -> str:
    ask = f"Ask a little later with `{shell_command('raftstore outcome', problem.op_id)}`"
    if problem.session_id is None:
        return ask
    look = shell_command("raftstore session get", problem.session_id)
    took_several_operations = not problem.op_id.seq
    return f"Look with `{look}`, or run this again" if took_several_operations else f"{ask} or `{look}`"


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
    return Failure(_sentences(f"rejected: {why}", now, where, advice), REJECTED, problem.as_dict())


def _sentences(*parts: str | None) -> str:
    return " ".join(f"{part.rstrip('.')}." for part in parts if part)
