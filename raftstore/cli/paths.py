"""Path arguments, and where commands look for cluster.conf by default."""

import os
from pathlib import Path
from typing import Any

import click

from raftstore.errors import ConfigError
from raftstore.manage.installed_node import SYSTEM_CONFIG
from raftstore.system.text_files import absolute, expanded

LOCAL_CONFIG = Path("cluster.conf")


class TypedPath(click.Path):
    """The type of every path option and argument. It expands the `~` that a shell leaves in `--ca=~/x`."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Return the path, checked as `click.Path` does."""
        return super().convert(expanded(value) if str(value).startswith("~") else value, param, ctx)


def default_config() -> Path:
    """Return ./cluster.conf, unless only the system-wide file exists."""
    return SYSTEM_CONFIG if _is_missing(LOCAL_CONFIG) and not _is_missing(SYSTEM_CONFIG) else LOCAL_CONFIG


def check_was_found(config_path: Path) -> None:
    """Raise ConfigError, which explains how to name the file, if `default_config` found none."""
    if config_path == LOCAL_CONFIG and _is_missing(LOCAL_CONFIG) and _is_missing(SYSTEM_CONFIG):
        raise ConfigError(
            f"{LOCAL_CONFIG}: no such file in {absolute(LOCAL_CONFIG).parent} or in {SYSTEM_CONFIG.parent}. Change to "
            "its directory, or name it with --config FILE or RAFTSTORE_CONFIG. Only a new cluster needs "
            "`raftstore init`."
        )


def _is_missing(path: Path) -> bool:
    """Return whether nothing is at this path.

    A broken link or an inaccessible file does not count as missing. Reading it gives a better error.
    """
    try:
        os.lstat(path)
    except OSError as problem:
        return isinstance(problem, (FileNotFoundError, NotADirectoryError))
    return False
