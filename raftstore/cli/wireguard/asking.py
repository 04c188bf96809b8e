"""Keeps an operator at a terminal from locking themselves out. Without a terminal, nothing here has any effect."""

import asyncio
import sys

import click

from raftstore.cli.output import print_progress, show
from raftstore.cli.target import Target
from raftstore.cli.wireguard.output import ClientOutput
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
        if draft.interrupts and not draft.changed.configuration and change.access is not None:
            _ask(name, "This interrupts its tunnel, and changes what you may reach through it.")
        elif shows_key or draft.interrupts:
            _deliver_and_apply(target, change, draft, output, asks=is_own)
            return
    applying = apply_change(target, name, change, progress=print_progress, before_commit=output.before_commit)
    changed = asyncio.run(applying)
    if changed.configuration:
        output.deliver(changed)
    else:
        show(target.output, changed._asdict(), f"Updated {name}.")


def _deliver_and_apply(target: Target, change: ClientChange, draft: Draft, output: ClientOutput, *, asks: bool) -> None:
    name = draft.changed.client
    output.deliver_draft(draft.changed)
    if asks:
        _ask(
            name,
            "This interrupts its tunnel, which may then need the new configuration. Copy that to the device now, "
            "and switch to it after you have answered.",
        )
    applying = apply_change(
        target, name, change, basis=draft.basis, progress=print_progress, before_commit=output.before_commit
    )
    asyncio.run(applying)
    print_progress(f"The new configuration of {name} is in effect.")


def _is_interactive() -> bool:
    return all(stream is not None and stream.isatty() for stream in (sys.stdin, sys.stderr))


def _is_own(target: Target, name: str) -> bool:
    return _is_interactive() and asyncio.run(is_login_client(target, name, login_address()))


def _ask(name: str, consequence: str) -> None:
    click.confirm(f"You are logged in through {name}. {consequence} Continue?", abort=True, err=True)
