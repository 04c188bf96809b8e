"""Delivers a client's configuration: as text, as a QR code or in a file. It may hold the only copy of a private key."""

from __future__ import annotations

import os
import re
import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import click

from raftstore.cli.exits import ERROR
from raftstore.cli.output import print_progress, show
from raftstore.cli.paths import TypedPath
from raftstore.system.disk import OsDisk
from raftstore.system.platform import sync_file
from raftstore.system.programs import CommandError
from raftstore.wireguard.clients.client_file import qr_code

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
    """Where the configuration goes. `output` is the value of --output, and `file` is a new, empty file."""

    def __init__(self, output: str, *, qr: bool, file: tuple[Path, int] | None) -> None:
        self._output = output
        self._qr = qr
        self._file = file

    def deliver(self, result: dict[str, Any]) -> None:
        """Save or print `result["configuration"]`. If saving fails, print it and exit with status 1."""
        if self._file is None:
            self._print(result)
            return
        path, descriptor = self._file
        try:
            with open(descriptor, "w", encoding="utf-8", closefd=False) as file:
                file.write(result["configuration"])
            sync_file(descriptor)
            OsDisk().sync_dir(str(path.parent))
        except OSError as problem:
            print_progress(f"raftstore: cannot write {path}: {problem.strerror}. Save the configuration below instead.")
            self._print(result)
            raise click.exceptions.Exit(ERROR) from None
        if self._qr and self._output != "json":
            _print_qr_code(result["configuration"])
        saved = result | {"configuration": None, "file": str(path)}
        show(self._output, saved, f"Wrote the configuration of {result['client']} to {path}.")
        if not _WG_QUICK_NAME.fullmatch(path.name):
            print_progress(
                "wg-quick and the Android app refuse that file name. For them, rename it to NAME.conf, where NAME has "
                "at most 15 letters, digits and signs of _=+.-"
            )

    def discard(self) -> None:
        """Remove the file, because its configuration has not taken effect."""
        if self._file is not None:
            self._file[0].unlink(missing_ok=True)

    def _print(self, result: dict[str, Any]) -> None:
        if self._qr and self._output != "json":
            _print_qr_code(result["configuration"])
        else:
            show(self._output, result, result["configuration"].rstrip("\n"))


@contextmanager
def client_output(output: str, *, qr: bool, path: Path | None) -> Iterator[ClientOutput]:
    """Prepare the output before the client is changed, so that a bad path costs no key.

    The file is created with mode 600 and never replaces another one. It is removed if the command fails.
    """
    if path is None or str(path) == "-":
        yield ClientOutput(output, qr=qr, file=None)
        return
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except FileExistsError:
        raise click.UsageError(f"{path} already exists. Remove it, or choose another name for --file.") from None
    except OSError as problem:
        raise click.UsageError(f"Cannot create {path}: {problem.strerror}.") from None
    try:
        yield ClientOutput(output, qr=qr, file=(path, descriptor))
    except BaseException as problem:
        # Once the file is complete it holds the only copy of the key, so it survives a failure such as a closed stdout.
        with suppress(OSError):
            if isinstance(problem, click.exceptions.Exit) or os.fstat(descriptor).st_size == 0:
                path.unlink()
        raise
    finally:
        os.close(descriptor)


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
