"""Keeps an operator at a terminal from locking themselves out. Without a terminal, nothing here has any effect."""

from __future__ import annotations

import asyncio
import sys

import click

from raftstore.cli.exits import UNKNOWN, failure_of
from raftstore.cli.output import print_progress, show
from raftstore.cli.target import Target
from raftstore.cli.wireguard_output import ClientOutput
from raftstore.errors import RaftstoreError
from raftstore.manage.wireguard.changing import ClientChange, Draft, apply_change, draft_change
from raftstore.manage.wireguard.login import is_login_client, login_address
from raftstore.system.times import format_time

yes_option = click.option("--yes", is_flag=True, help="Do not ask, even if you are logged in through this client.")


def ask_before_withdrawing(target: Target, name: str, *, yes: bool) -> None:
    """Ask before the operator's own client is disabled or removed. Raises click.Abort if the answer is no."""
    if not yes and _is_own(target, name):
        _ask(name, "This cuts you off, and you need another way in to undo it.")


def set_client(target: Target, name: str, change: ClientChange, output: ClientOutput, *, yes: bool) -> None:
    """Change a client, and deliver its configuration.

    The configuration comes first if the change interrupts the operator's own tunnel. So does every new key that goes
    to a terminal, because the operator's client is not always recognized.
    """
    is_own = not yes and _is_own(target, name)
    shows_key = change.private_key is not None and _is_interactive() and sys.stdout.isatty()
    if is_own or shows_key:
        draft = asyncio.run(draft_change(target, name, change))
        if is_own and draft.earlier_expiry:
            _ask(name, f"This cuts you off at {format_time(draft.earlier_expiry * 1_000)}.")
        if shows_key or draft.interrupts:
            _deliver_and_apply(target, change, draft, output, asks=is_own)
            return
    changed = asyncio.run(apply_change(target, name, change, progress=print_progress))
    if changed.configuration:
        output.deliver(changed._asdict())
    else:
        show(target.output, changed._asdict(), f"Updated {name}.")


def _deliver_and_apply(target: Target, change: ClientChange, draft: Draft, output: ClientOutput, *, asks: bool) -> None:
    name = draft.changed.client
    may_be_in_effect = False
    try:
        output.deliver(draft.changed._asdict())
        if asks:
            _ask(
                name,
                "This interrupts its tunnel, which may then need the new configuration. Copy that to the device now, "
                "and switch to it after you have answered.",
            )
        may_be_in_effect = True
        asyncio.run(apply_change(target, name, change, basis=draft.basis, progress=print_progress))
    except BaseException as problem:  # also Ctrl-C
        is_refusal = isinstance(problem, RaftstoreError) and failure_of(problem).exit_code != UNKNOWN
        if may_be_in_effect and not is_refusal:
            print_progress(f"The new configuration of {name} may be in effect. Keep both, and try the new one first.")
        else:
            output.discard()
            print_progress(f"The new configuration of {name} is not in effect, and is discarded.")
        raise
    print_progress(f"The new configuration of {name} is in effect.")


def _is_interactive() -> bool:
    return all(stream is not None and stream.isatty() for stream in (sys.stdin, sys.stderr))


def _is_own(target: Target, name: str) -> bool:
    return _is_interactive() and asyncio.run(is_login_client(target, name, login_address()))


def _ask(name: str, consequence: str) -> None:
    click.confirm(f"You are logged in through {name}. {consequence} Continue?", abort=True, err=True)
