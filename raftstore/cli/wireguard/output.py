"""Delivers a client's configuration: as text, as a QR code or in a file. It may hold the only copy of a private key.

| where | before the commit | after it | if the outcome is unknown |
|---|---|---|---|
| `--file` | It is written and synced. | | The file stays. |
| standard output | A reader or disk space must be there. A file becomes private. | It is printed. | It is printed. |

Standard output comes last, because nothing can be taken back from it, and a concurrent `add` may take the address.
"""

import errno
import json
import os
import re
import shutil
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import click

from raftstore.cli.exits import Failure, failure_of
from raftstore.cli.output import print_progress, show
from raftstore.cli.paths import TypedPath
from raftstore.cli.private_output import make_stdout_private
from raftstore.client import Forbidden, NoAnswer, Unreachable
from raftstore.errors import InvalidArgument, RaftstoreError, Rejected, Unavailable
from raftstore.manage.errors import ProcedureError
from raftstore.manage.wireguard.changing import ChangedWireguardClient
from raftstore.manage.wireguard.clients import NewWireguardClient
from raftstore.system.atomic_files import private_file
from raftstore.system.programs import CommandError
from raftstore.system.shell import shell_command
from raftstore.system.standard_streams import check_stdout, sync_stdout
from raftstore.wireguard.clients.client_file import qr_code

Configured = NewWireguardClient | ChangedWireguardClient

_REFUSALS = (Rejected, Unavailable, InvalidArgument, Unreachable, Forbidden, ProcedureError)
_DISK_TROUBLES = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EIO)  # Other errors mean a wrong path.

WHITE, BLACK = 231, 232  # from the 256-color palette, because a terminal's theme may redefine the first 16
_WG_QUICK_NAME = re.compile(r"[A-Za-z0-9_=+.-]{1,15}\.conf")  # The name becomes that of a network device.


class ClientFilePath(TypedPath):
    """The type of `--file`. A mistake here would put the only copy of a private key where no one looks for it."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Refuse a directory, and an option that has taken the place of an empty variable."""
        text = str(value)
        if text.endswith("/"):
            self.fail(f"{text} names a directory. Add a file name, as in {text}alice.conf.", param, ctx)
        if text.startswith("--"):
            self.fail(f"{text} looks like an option, so the file name is missing.", param, ctx)
        return super().convert(value, param, ctx)


class ClientOutput:
    """Where the configuration goes, and how far it and its change have come. `output` is the value of --output."""

    def __init__(self, output: str, *, qr: bool, path: Path | None, has_new_key: bool) -> None:
        self._output = output
        self._qr = qr and output != "json"
        self._path = path
        self._has_new_key = has_new_key
        self._saved: list[bytes] = []  # each content that this command has begun to write to the file
        self._draft: Configured | None = None  # what was delivered before its commit
        self._sent: Configured | None = None  # what may have reached the cluster
        self._is_committed = False

    def before_commit(self, result: Configured) -> None:
        """Make sure that the configuration will not be lost, or raise. Each call means that earlier tries failed."""
        self._sent = None
        if result.configuration is None:
            return
        if self._draft is None:
            self._prepare(result)
        self._sent = result

    def deliver(self, result: Configured) -> None:
        """Print the configuration or the name of its file, now that it is in effect."""
        self._is_committed = True
        self._print(result)

    def deliver_draft(self, draft: Configured) -> None:
        """Save or print a configuration before it takes effect."""
        self._prepare(draft)
        self._draft = draft
        self._print(draft)

    def after_failure(self, problem: BaseException) -> None:
        """Discard the configuration if it is certainly not in effect. Otherwise keep it, or raise that it is lost."""
        sent = self._sent
        if sent is None or _has_had_no_effect(problem):
            self._discard()
        elif self._path is not None and self._is_committed:
            print_progress(f"The new configuration of {sent.client} is in effect, and {self._path} holds it.")
        elif self._path is not None:
            print_progress(
                f"The new configuration of {sent.client} may be in effect, so {self._path} is kept. Try it first. "
                "Only if it does not work, remove it and run this command again."
            )
        elif self._draft is not None:
            print_progress(
                f"The new configuration of {sent.client} may be in effect. Keep both, and try the new one first."
            )
        elif self._is_committed:
            raise self._loss(sent.client, "is", problem) from None
        else:
            self._print_despite(problem, sent)

    def _prepare(self, result: Configured) -> None:
        if self._path is not None:
            self._save(self._path, str(result.configuration).encode())
            return
        make_stdout_private()
        try:
            check_stdout(len(json.dumps(result._asdict(), indent=2)) + len("\n"))
        except OSError as problem:
            raise Failure(f"cannot write to standard output: {problem.strerror}. Nothing was changed.") from None

    def _save(self, path: Path, content: bytes) -> None:
        if self._saved[-1:] == [content]:
            return
        is_own = bool(self._saved)
        self._saved.append(content)
        try:
            with private_file(path, overwrite=is_own) as file:
                file.write(content)
        except FileExistsError:
            self._saved.clear()
            raise _name_taken(path) from None
        except OSError as problem:
            if problem.errno in _DISK_TROUBLES:
                raise Failure(f"cannot write {path}: {problem.strerror}. Nothing was changed.") from None
            raise click.UsageError(f"Cannot create {path}: {problem.strerror}.") from None

    def _discard(self) -> None:
        if self._path is not None and self._saved:
            with suppress(OSError):
                if self._path.read_bytes() in self._saved:  # Otherwise it is the file of a concurrent command.
                    self._path.unlink()
        if self._draft is not None:
            print_progress(f"The new configuration of {self._draft.client} is not in effect, and is discarded.")

    def _print(self, result: Configured, outcome: Mapping[str, object] | None = None) -> None:
        text = str(result.configuration)
        if self._qr:
            _print_qr_code(text)
        if self._path is not None:
            self._print_file_name(self._path, result)
            return
        if not self._qr:
            show(self._output, {**(outcome or {}), **result._asdict()}, text.rstrip("\n"))
        sync_stdout()

    def _print_file_name(self, path: Path, result: Configured) -> None:
        saved = result._asdict() | {"configuration": None, "file": str(path)}
        show(self._output, saved, f"Wrote the configuration of {result.client} to {path}.")
        if not _WG_QUICK_NAME.fullmatch(path.name):
            print_progress(
                "wg-quick and the Android app refuse that file name. For them, rename it to NAME.conf, where NAME has "
                "at most 15 letters, digits and signs of _=+.-"
            )

    def _print_despite(self, problem: BaseException, sent: Configured) -> None:
        """Print a configuration whose outcome is unknown. With JSON, one object holds both it and that outcome."""
        failure = failure_of(problem) if isinstance(problem, RaftstoreError) else None
        try:
            self._print(sent, failure.body if failure else {"outcome": "unknown", "op_id": None})
        except (OSError, KeyboardInterrupt) as unprinted:
            raise self._loss(sent.client, "may be", unprinted) from None
        print_progress(
            f"The new configuration of {sent.client} may be in effect, so it was printed. Try it first. If it does not "
            f"work, run this command again. If it has not arrived, run: {self._repair(sent.client)}"
        )
        if failure is not None:
            raise Failure(failure.message, failure.exit_code) from None

    def _loss(self, name: str, certainty: str, problem: BaseException) -> Failure:
        cause = problem.strerror if isinstance(problem, OSError) else "interrupted"
        loss = ", so its private key is lost" if self._has_new_key else ""
        return Failure(
            f"the new configuration of {name} {certainty} in effect, but could not be printed ({cause}){loss}. "
            f"Run: {self._repair(name)}"
        )

    def _repair(self, name: str) -> str:
        if self._has_new_key:
            return shell_command("raftstore wireguard set", name, options="--new-key")
        return shell_command("raftstore wireguard show", name)


@contextmanager
def client_output(output: str, *, qr: bool, path: Path | None, has_new_key: bool) -> Iterator[ClientOutput]:
    """Yield the output for the change of a client, and account for its configuration however the block ends.

    The file has mode 600 and never replaces another one.
    """
    if str(path) == "-":
        path = None
    if path is not None and os.path.lexists(path):
        raise _name_taken(path)
    made = ClientOutput(output, qr=qr, path=path, has_new_key=has_new_key)
    try:
        yield made
    except BaseException as problem:  # also Ctrl-C
        made.after_failure(problem)
        raise


def _name_taken(path: Path) -> click.UsageError:
    return click.UsageError(
        f"{path} already exists, and may hold a key that is in use. Choose another name for --file."
    )


def _has_had_no_effect(problem: BaseException) -> bool:
    """Return whether this error proves that the change was not made. An HTTP 500 or a proxy's error does not."""
    if isinstance(problem, NoAnswer):
        return not problem.may_have_happened
    return isinstance(problem, _REFUSALS)


def _print_qr_code(configuration: str) -> None:
    """Print the code white on black. On a light terminal it would be inverted, and the Android app cannot read that.

    A pipe gets the colors too, because it usually ends at a terminal, as with `ssh`. If the code cannot be shown, this
    prints the text instead, so that the only copy of the private key is not lost.
    """
    try:
        lines = qr_code(configuration).splitlines()
        if sys.stdout.isatty() and len(lines[0]) > shutil.get_terminal_size().columns:
            raise CommandError(f"the QR code needs a terminal with {len(lines[0])} columns")
    except CommandError as problem:
        print_progress(f"raftstore: {problem}, so the configuration follows as text.")
        click.echo(configuration, nl=False)
    else:
        click.echo("\n".join(click.style(line, fg=WHITE, bg=BLACK) for line in lines).encode())
