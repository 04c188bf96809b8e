"""The `check` command."""

import asyncio
import os
import shlex
import sys
import traceback
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

import click

from jepsen_like import store as runs
from jepsen_like.check import record, schedule
from jepsen_like.check.nodes import schedule as node_schedule
from jepsen_like.check.nodes.commands import NodeSubject, make_node_subject
from jepsen_like.check.nodes.outcome import NodeOutcome
from jepsen_like.check.nodes.run import NodeCheck
from jepsen_like.check.nodes.story import Broken
from jepsen_like.check.outcome import Outcome
from jepsen_like.check.run import Check, Found
from jepsen_like.check.subject import ENTRY, Subject, make_subject
from jepsen_like.check.user_code import CouldNotCheck, WrongName, load
from jepsen_like.checkers.verdict import Valid
from jepsen_like.commands import CRASH, FAIL, PASS, UNKNOWN, cancel_when_interrupted, timing_option
from jepsen_like.scratch import scratch_directory
from raftstore.system.time_options import Duration

TIME_LIMIT_MAX_S = 3_600  # A longer `--time-limit` is refused.
NODE_FLAGS = ("reattach", "ping_previous", "allow_new_login")
INTERRUPTED = "the check was interrupted"
STATUSES: dict[Valid, int] = {True: PASS, False: FAIL, "unknown": UNKNOWN}


@click.command("check")
@click.argument("gateway", required=False)
@click.option(
    "--hook", metavar="PROGRAM", help="Check a program written for `raftstore run --hook` instead of a class."
)
@click.option("--no-gate", is_flag=True, help="With --hook: run it without a gate.")
@click.option(
    "--node",
    metavar="COMMAND",
    help="Check the node that this command starts. Placeholders: {config}, {node}, {address}, {directory}.",
)
@click.option(
    "--reattach",
    is_flag=True,
    help="With --node: reattach all clients after each fault, and any client that a stall has disconnected.",
)
@click.option(
    "--ping-previous",
    is_flag=True,
    help='With --node: the probe also answers "ping-previous", to detect two live bindings of one session.',
)
@click.option(
    "--allow-new-login",
    is_flag=True,
    help="With --node: a client whose session has ended may log in again, for servers that resume or else log in.",
)
@click.option(
    "--probe",
    metavar="MODULE:FUNCTION",
    help="A function of (node_id, client, directory) that returns whether the client's packets pass at that node. "
    "With --node: a command that acts as one client. Placeholders: {config}, {client}, {number}.",
)
@click.option(
    "--entry", metavar="TEXT", help=f"Template for a client's entry, with {{name}} and {{number}}.  [default: {ENTRY}]"
)
@click.option("--entry-from", metavar="MODULE:FUNCTION", help="A function of (name, number) that returns the entry.")
@click.option(
    "--time-limit",
    type=Duration("s", 1, TIME_LIMIT_MAX_S),
    default=30,
    show_default=True,
    help="How long to inject faults, in seconds.",
)
@click.option("--seed", type=int, help="Seed for the faults and client moves. Random by default.")
@timing_option
@click.option("--store", default="store", show_default=True, help="Directory for reports and logs.")
def check_command(time_limit: float, seed: int | None, store: str, **given: Any) -> None:
    """Test your own gateway under faults.

    GATEWAY is your subclass of raftstore.Gateway, or a function that takes a node and returns one. Write it as
    module:name or as path/to/file.py:name.

    Three nodes run it on this machine, without root privileges. Clients are added, moved and removed while the nodes
    are crashed, paused, cut off and drained. Exits with status 0 if the gateway is valid, 1 if it violates a guarantee,
    and 2 if it could not be checked.

    For a program that embeds a Node without a Gateway, pass --node and --probe. The probe reads lines. It answers
    "attach ADDRESS" with the id of its session or "no", and "ping ADDRESS" with "yes" if the node has answered
    or forwarded a packet, or else "no". With --ping-previous it also answers "ping-previous": whether the connection
    that its last attach replaced is served. In place of any answer, "wrong: TEXT" reports a violation that it has seen.
    Each client needs its own session, and each fault adds a client, so prepare enough accounts. Every kind of fault
    occurs at least once, so a run can take longer than --time-limit.
    """
    seed = int.from_bytes(os.urandom(4), "big") if seed is None else seed
    try:
        status = _check(given, time_limit, seed, Path(os.path.expanduser(store)))
    except WrongName as problem:
        raise click.UsageError(str(problem)) from None
    except (CouldNotCheck, KeyboardInterrupt) as problem:  # click would exit with 1, which means a violation.
        click.echo(f"COULD NOT CHECK: {str(problem) or INTERRUPTED}")
        status = UNKNOWN
    except Exception:
        traceback.print_exc()
        status = CRASH
    sys.exit(status)


def _check(given: Mapping[str, Any], time_limit_s: float, seed: int, store: Path) -> int:
    """Run one check, print its outcome, and return the exit status."""
    subject = _subject(**given)
    try:
        directory = runs.make_directory(store, "check")
    except OSError as problem:
        raise WrongName(f"cannot save the run in {store} ({problem.strerror}); choose another --store") from None
    again = _command_line(given, time_limit_s, seed)
    click.echo(f"Checking {subject.name} for {time_limit_s:g} s, with seed {seed}.")
    with scratch_directory() as scratch:
        outcome: Outcome | NodeOutcome
        if isinstance(subject, NodeSubject):
            outcome = asyncio.run(_run_nodes(subject, scratch, seed, time_limit_s))
            write = outcome.write
        else:
            outcome = asyncio.run(_run(subject, scratch, seed, time_limit_s))
            write = partial(record.write, outcome)
        click.echo(outcome.text())
        page = write(directory, seed=seed, replay=again)
    if outcome.valid is not True:
        click.echo(f"Seed {seed}. To repeat it: {again}")
    click.echo(f"Who served whom when: {page}\nThe node logs are in the same directory.")
    return STATUSES[outcome.valid]


def _option(name: str) -> str:
    return f"--{name.replace('_', '-')}"


def _subject(node: str | None, **given: Any) -> Subject | NodeSubject:
    flags = {name: given.pop(name) for name in NODE_FLAGS}
    if node is None:
        for name, is_set in flags.items():
            if is_set:
                raise WrongName(f"{_option(name)} requires --node")
        return _gateway_subject(**given)
    if any(given[name] for name in ("gateway", "hook", "no_gate", "entry", "entry_from")):
        raise WrongName("--node cannot be combined with a gateway, --hook, --no-gate, --entry or --entry-from")
    return make_node_subject(node, given["probe"], timing=given["timing"], **flags)


def _gateway_subject(entry: str | None, entry_from: str | None, no_gate: bool, **given: Any) -> Subject:
    if entry is not None and entry_from is not None:
        raise WrongName("pass either --entry or --entry-from, not both")
    return make_subject(entry=load(entry_from) if entry_from else entry, gate=not no_gate, **given)


def _command_line(given: Mapping[str, Any], time_limit_s: float, seed: int) -> str:
    words = ["python", "-m", "jepsen_like", "check", *filter(None, [given["gateway"]])]
    for name in ("hook", "node", "probe", "entry", "entry_from"):
        if given[name] is not None:
            words += [_option(name), given[name]]
    words += [_option(name) for name in ("no_gate", *NODE_FLAGS) if given[name]]
    for key, value in given["timing"].items():
        words += ["--timing", f"{key}={value}"]
    return shlex.join([*words, "--time-limit", f"{time_limit_s:g}", "--seed", str(seed)])


async def _run(subject: Subject, scratch: Path, seed: int, time_limit_s: float) -> Outcome:
    check = Check(subject, scratch)

    async def whole() -> None:
        await check.start()
        await check.watched(schedule.carry_out(check, seed, time_limit_s, click.echo))
        await check.finish()

    work = asyncio.ensure_future(whole())
    cancel_when_interrupted(work)
    try:
        await work
    except Found:
        pass
    except CouldNotCheck as problem:
        return Outcome(check, str(problem))
    except asyncio.CancelledError:
        return Outcome(check, INTERRUPTED)
    finally:
        await check.close()
    return Outcome(check)


async def _run_nodes(subject: NodeSubject, scratch: Path, seed: int, time_limit_s: float) -> NodeOutcome:
    check = NodeCheck(subject, scratch, seed)
    work = asyncio.ensure_future(check.run(node_schedule.carry_out(check, seed, time_limit_s, click.echo)))
    cancel_when_interrupted(work)
    try:
        await work
    except Broken as broken:
        return NodeOutcome(check, broken.finding)
    except CouldNotCheck as problem:
        return NodeOutcome(check, obstacle=str(problem))
    except asyncio.CancelledError:
        return NodeOutcome(check, obstacle=INTERRUPTED)
    finally:
        await check.close()
    return NodeOutcome(check)
