"""Deprecated flags of commands that still exist. `--help` hides them, and each warns about what replaces it."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from raftstore.cli.paths import TypedPath
from raftstore.compat.notices import print_once
from raftstore.system.time_options import Duration

Option = Callable[[Callable[..., None]], Callable[..., None]]

_FILE = TypedPath(path_type=Path, readable=False)  # A file is checked only when it is needed.


def _old_option(flag: str, name: str, advice: str, **settings: Any) -> Option:
    def notify(context: click.Context, _option: click.Parameter, value: object) -> object:
        if context.get_parameter_source(name) is ParameterSource.COMMANDLINE:
            print_once(flag, advice)
        return value

    return click.option(flag, name, hidden=True, callback=notify, **settings)


certificate_options = (
    _old_option("--cert", "cert_path", "Set RAFTSTORE_CERT.", type=_FILE, envvar="RAFTSTORE_CERT"),
    _old_option("--key", "key_path", "Set RAFTSTORE_KEY.", type=_FILE, envvar="RAFTSTORE_KEY"),
)
ca_key_option = _old_option("--ca-key", "ca_key", "Keep ca.key, or a link to it, next to ca.pem.", type=_FILE)
insecure_option = _old_option(
    "--insecure", "insecure", "Omit it, and use the certificates of `raftstore init`.", is_flag=True
)
interval_option = _old_option(
    "--interval",
    "interval_s",
    "Use --watch alone, or `watch -n SECONDS raftstore status`.",
    type=Duration("s", 0.1, 60),
)
rounds_option = _old_option("--rounds", "rounds", "Call `raftstore status` in a loop.", type=click.IntRange(1))
from_node_option = _old_option(
    "--from-node", "node_id", "Omit it, because the command always asks the running cluster."
)
