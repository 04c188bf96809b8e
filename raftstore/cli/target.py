"""Options that several commands share, and the cluster that they select."""

import asyncio
import functools
import sys
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, fields
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from raftstore.cli.exits import OUTPUT
from raftstore.cli.operator_copy import reminding_of_copy
from raftstore.cli.paths import LOCAL_CONFIG, TypedPath, check_was_found, default_config
from raftstore.cli.public_cas import hiding_public_cas
from raftstore.config import STRATEGIES, ClusterConfig, NodeConfig
from raftstore.manage.cluster import TIMEOUT_DEFAULT_S, Cluster
from raftstore.manage.installed_node import SYSTEM_CONFIG
from raftstore.system.text_files import expanded
from raftstore.system.time_options import Duration

if TYPE_CHECKING:
    from raftstore.client import Client

Option = Callable[[Callable[..., None]], Callable[..., None]]  # adds an option to a command

STDIN = "-"  # in place of a file name
SLOW_TIMEOUT_S = 65.0  # for commands that wait until many sessions have moved, or until all nodes agree


@dataclass(frozen=True)
class Target(Cluster):
    """The values of the common options: which cluster and node to ask, how long to wait, and how to print."""

    output: str = "table"
    on_unknown_key: Callable[[str], None] | None = None  # as for `ClusterConfig.load`

    @functools.cached_property
    def config(self) -> ClusterConfig:
        """The parsed cluster.conf. Raises ConfigError if it is missing or invalid."""
        check_was_found(self.config_path)
        return ClusterConfig.load(self.config_path, on_unknown_key=self.on_unknown_key)

    def client(self, node: NodeConfig, timeout_s: float | None = None) -> Client:
        """A client for that node. The first one imports aiohttp."""
        with hiding_public_cas():
            return super().client(node, timeout_s)

    def ask[T](self, work: Callable[[Client], Awaitable[T]]) -> T:
        """Connect as `connect` does, run `work` with the client, and return the result."""

        async def run() -> T:
            async with self.connect() as client:
                return await work(client)

        return asyncio.run(run())


def _named_or_found(context: click.Context, _option: click.Parameter, path: Path) -> Path:
    return default_config() if context.get_parameter_source("config_path") is ParameterSource.DEFAULT else path


config_option = click.option(
    "--config",
    "-c",
    "config_path",
    type=TypedPath(path_type=Path, readable=False),  # Not every command needs it, so the reader checks that.
    envvar="RAFTSTORE_CONFIG",
    default=LOCAL_CONFIG,
    show_default=False,
    callback=_named_or_found,
    help=f"The cluster's configuration file. [default: RAFTSTORE_CONFIG, ./{LOCAL_CONFIG}, {SYSTEM_CONFIG}]",
)
output_option = click.option(
    "--output",
    "-o",
    type=click.Choice(["table", "json"]),
    default="table",
    callback=lambda ctx, param, value: ctx.meta.setdefault(OUTPUT, value),
    help="Print a table or JSON.",
)
strategy_option = click.option(
    "--strategy",
    type=click.Choice(STRATEGIES),
    default=STRATEGIES[0],
    help="Who decides session ownership: all nodes together (shared), or each node on its own (sticky).",
)


def file_or_stdin(name: str) -> Path | IO[bytes]:
    """Resolve an argument that names an input file."""
    return sys.stdin.buffer if name == STDIN else expanded(name)


def node_option(text: str, *, required: bool = False) -> Option:
    """The `--node` option. `text` describes what the command does with the node."""
    return click.option("--node", "-n", "node_id", metavar="ID", required=required, help=text)


def timeout_option(default_s: float) -> Option:
    """The `--timeout` option."""
    text = "How long to wait for an answer, such as 5, 500ms or 2m."
    kind = Duration("s", 0.001, 600)
    return click.option("--timeout", "timeout_s", type=kind, default=default_s, metavar="SECONDS", help=text)


def common_options(*options: Option) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Add `--config` and these options to a command, which receives their values as a Target in its first argument."""

    def decorate(function: Callable[..., None]) -> Callable[..., None]:
        def run(**arguments: Any) -> None:
            common = {field.name: arguments.pop(field.name) for field in fields(Target) if field.name in arguments}
            if click.get_current_context().get_parameter_source("timeout_s") is ParameterSource.COMMANDLINE:
                common["status_timeout_s"] = common.get("timeout_s")
            target = Target(**common)
            with reminding_of_copy(target.config_path):
                function(target, **arguments)

        command: Callable[..., None] = functools.wraps(function)(run)
        for option in reversed((config_option, *options)):
            command = option(command)
        return command

    return decorate


_where = (node_option("Ask this node. [default: any that is ready]"), output_option)
api_command = common_options(*_where, timeout_option(TIMEOUT_DEFAULT_S))
slow_command = common_options(*_where, timeout_option(SLOW_TIMEOUT_S))
