"""Which node a command talks to, and how: from cluster.conf and the common options to a connected client.

Without `--node` the command asks the first node that is ready, in the order of cluster.conf. Every such node can answer
for the cluster. If only the owner may do something, any other node refuses and names the owner.
"""

from __future__ import annotations

import asyncio
import functools
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, fields, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar, cast

import click

from raftstore.cli.exits import OUTPUT, RENEW, Failure
from raftstore.client import CertificateEnded, Forbidden
from raftstore.compat.config import PLAIN_API, PLAIN_TCP
from raftstore.compat.notices import print_once
from raftstore.compat.options import certificate_options
from raftstore.config import STRATEGIES, ClusterConfig, NodeConfig
from raftstore.errors import RaftstoreError

if TYPE_CHECKING:
    import ssl

    from raftstore.client import Client
    from raftstore.members import ClusterMap

T = TypeVar("T")
Option = Callable[[Callable[..., None]], Callable[..., None]]  # adds an option to a command

TIMEOUT_DEFAULT_S = 5.0
SLOW_TIMEOUT_S = 65.0  # for commands whose answer comes when many sessions have moved, or all nodes agree
PROBE_TIMEOUT_S = 2.0  # a node that takes longer to tell its status counts as one that does not answer
OPERATOR = "operator"  # the name of the client certificate that `raftstore init` writes


class Flaws(NamedTuple):
    """What speaks against asking a node that answers. The worst stands first, so that the smaller value is better."""

    has_no_majority: bool
    is_last: bool
    is_witness: bool
    is_draining: bool
    is_not_ready: bool

    @classmethod
    def of(cls, status: dict[str, Any], *, is_last: bool) -> Flaws:
        own_rows = [row for row in status.get("nodes", []) if row["node"] == status.get("node")]
        return cls(
            has_no_majority=not status.get("quorum") or bool(status.get("stopped")),
            is_last=is_last,
            is_witness=bool(status.get("is_witness")),
            is_draining=any(row.get("draining") for row in own_rows),
            is_not_ready=not status.get("ready"),
        )


@dataclass(frozen=True)
class Target:
    """What the common options of a command say: which cluster and node to ask, how long to wait, and how to print."""

    config_path: Path
    node_id: str | None = None
    output: str = "table"
    timeout_s: float = TIMEOUT_DEFAULT_S
    cert_path: Path | None = None  # These two come before RAFTSTORE_CERT and RAFTSTORE_KEY.
    key_path: Path | None = None

    @functools.cached_property
    def config(self) -> ClusterConfig:
        return ClusterConfig.load(self.config_path)

    @property
    def timeout_ms(self) -> int:
        """The deadline that an operation gets. The node answers by then, even if it can only say "unknown"."""
        return max(1, min(round(self.timeout_s * 1000), self.config.timing.op_timeout_max_ms))

    @property
    def nodes(self) -> tuple[NodeConfig, ...]:
        """The node that `--node` names, or else all nodes of the cluster."""
        return (self.config.node(self.node_id),) if self.node_id is not None else self.config.nodes

    def client(self, node: NodeConfig, timeout_s: float | None = None) -> Client:
        """A client of that node. Raises TransportError if its API needs certificates that are missing or bad."""
        from raftstore.client import Client  # this import takes most of a command's time, and --help does not need it

        timeout_s = self.timeout_s if timeout_s is None else timeout_s
        api = node.api
        if api.path is not None:
            return Client(f"unix:{api.path}", timeout_s=timeout_s, node_id=node.id)
        if api.kind == PLAIN_TCP:
            print_once(*PLAIN_API)
            return Client(f"http://{api.address}", timeout_s=timeout_s, node_id=node.id)
        from raftstore.transport.certs import read_revoked  # a Unix socket does not need this import

        revoked = read_revoked(self.config.ca_path)
        return Client(f"https://{api.address}", self._tls, timeout_s=timeout_s, node_id=node.id, revoked=revoked)

    async def status_of(self, node: NodeConfig) -> dict[str, Any]:
        """Return what that node says about itself, or {"unanswered": why} if it does not answer soon."""
        asking = self.client(node, min(self.timeout_s, PROBE_TIMEOUT_S))  # This fails if our own files are bad.
        try:
            async with asking as client:
                return cast("dict[str, Any]", await client.status())
        except Forbidden:
            raise  # The node runs, and our own certificate is revoked.
        except RaftstoreError as problem:
            has_ended = isinstance(problem, CertificateEnded)
            return {"unanswered": getattr(problem, "detail", "") or str(problem), "has_ended": has_ended}

    @asynccontextmanager
    async def connect(self, last: str | None = None) -> AsyncIterator[Client]:
        """A client of the node that `--node` names, or of the first one that is ready.

        If none is ready, this takes the one that can do most. The node `last` is taken only if no other one has a
        majority. Failure says for each node why it did not answer.
        """
        node = self.nodes[0] if len(self.nodes) == 1 else await self._fittest(last)
        async with self.client(node) as client:
            yield client

    async def _fittest(self, last: str | None) -> NodeConfig:
        silent: dict[str, dict[str, Any]] = {}
        flawed: dict[NodeConfig, Flaws] = {}
        for node in sorted(self.nodes, key=lambda node: node.id == last):
            status = await self.status_of(node)
            if "unanswered" in status:
                silent[node.id] = status
                continue
            flawed[node] = Flaws.of(status, is_last=node.id == last)
            if not any(flawed[node]):
                return node
        if flawed:
            return min(flawed, key=flawed.__getitem__)
        reasons = [f"{name} ({status['unanswered']})" for name, status in silent.items()]
        ended = any(status["has_ended"] for status in silent.values())
        advice = RENEW if ended else f"Start one with `raftstore run -c {self.config_path} --node ID`"
        raise Failure(
            f"no node answers: {', '.join(reasons)}. {advice}.", body={"outcome": "unreachable", "nodes": reasons}
        )

    def ask(self, work: Callable[[Client], Awaitable[T]], last: str | None = None) -> T:
        """Connect as `connect` does, and return what `work` does with the client."""

        async def run() -> T:
            async with self.connect(last) as client:
                return await work(client)

        return asyncio.run(run())

    @functools.cached_property
    def _tls(self) -> ssl.SSLContext:
        from raftstore.transport.tls import TlsFiles, certificates_in, check_dates, client_context  # nor this one

        directory = self.config.tls_dir
        cert = Path(self.cert_path or os.environ.get("RAFTSTORE_CERT") or directory / f"{OPERATOR}.pem")
        key = Path(self.key_path or os.environ.get("RAFTSTORE_KEY") or directory / f"{OPERATOR}.key")
        for path in (cert, key):
            if not path.exists():
                raise Failure(
                    f"{path}: there is no such file, and without it no node answers commands. Copy {cert.name} and "
                    f"{key.name} from the machine where you ran `raftstore init`."
                )
        command = f"{'renew' if cert.stem == OPERATOR else 'client'} {cert.stem}"
        check_dates(cert, certificates_in(cert)[0], command, datetime.now(UTC))
        return client_context(TlsFiles(self.config.ca_path, cert, key))


def map_in_force(target: Target) -> ClusterMap | None:
    """Return the present cluster map, or None if no node can tell it. This is for commands that can do without."""
    with suppress(RaftstoreError, Failure):
        return replace(target, node_id=None, timeout_s=PROBE_TIMEOUT_S).ask(lambda client: client.cluster_map())
    return None


# --- options that several commands have ------------------------------------------------------------------------------

config_option = click.option(
    "--config",
    "-c",
    "config_path",
    type=click.Path(path_type=Path),
    envvar="RAFTSTORE_CONFIG",
    default=Path("cluster.conf"),
    help="The configuration file of the cluster.",
)
output_option = click.option(
    "--output",
    "-o",
    type=click.Choice(["table", "json"]),
    default="table",
    callback=lambda ctx, param, value: ctx.meta.setdefault(OUTPUT, value),
    help="Print a table for people, or JSON for programs.",
)
strategy_option = click.option(
    "--strategy",
    type=click.Choice(STRATEGIES),
    default=STRATEGIES[0],
    help="Who decides about sessions: all nodes together (shared), or each node about its own (sticky).",
)


def node_option(text: str, *, required: bool = False) -> Option:
    """The option `--node`. The text says what the command does with the node."""
    return click.option("--node", "-n", "node_id", metavar="ID", required=required, help=text)


def timeout_option(default_s: float) -> Option:
    """The option `--timeout`."""
    text = "Give up when there is no answer after this time."
    kind = click.FloatRange(0.001, 600)
    return click.option("--timeout", "timeout_s", type=kind, default=default_s, metavar="SECONDS", help=text)


def common_options(*options: Option) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Add `--config` and these options to a command. It gets their values as one Target, before its other arguments."""

    def decorate(function: Callable[..., None]) -> Callable[..., None]:
        def run(**arguments: Any) -> None:
            common = {field.name: arguments.pop(field.name) for field in fields(Target) if field.name in arguments}
            function(Target(**common), **arguments)

        command: Callable[..., None] = functools.wraps(function)(run)
        for option in reversed((config_option, *options)):
            command = option(command)
        return command

    return decorate


_where = (node_option("Ask this node. [default: any that is ready]"), output_option, *certificate_options)
api_command = common_options(*_where, timeout_option(TIMEOUT_DEFAULT_S))
slow_command = common_options(*_where, timeout_option(SLOW_TIMEOUT_S))
