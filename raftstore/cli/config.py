"""`raftstore config` checks cluster.conf and the certificates, and shows and changes the shared settings."""

import asyncio
import re
from dataclasses import replace
from pathlib import Path

import click

from raftstore.cli.exits import Failure
from raftstore.cli.output import print_progress, show, table_of, table_of_one
from raftstore.cli.paths import TypedPath
from raftstore.cli.target import (
    Target,
    api_command,
    common_options,
    node_option,
    output_option,
    slow_command,
)
from raftstore.config import ClusterConfig, NodeConfig
from raftstore.config.clashes import clashes_in
from raftstore.config.timings import SHORTHAND, expand_shorthand, timing_of
from raftstore.config.wireguard import doubt_about_mtu
from raftstore.errors import ConfigError, TransportError
from raftstore.manage.bundles.writing import bundle_path, stale_bundles
from raftstore.manage.certificates.issuing import missing_hosts
from raftstore.manage.cluster_map import change_settings, read_cluster_map, settings_of
from raftstore.members.revoked_names import beyond, time_text
from raftstore.system.shell import shell_command
from raftstore.system.text_files import QUOTES, with_plain_spaces
from raftstore.system.time_options import MILLISECONDS
from raftstore.transport.revocations import read_revocations, revoked_path, shown_names
from raftstore.transport.tls import TlsFiles, check_files


@click.group()
def config() -> None:
    """Check the configuration file and the certificates, and change the settings that all nodes share."""


@config.command()
@click.argument("file", required=False, type=TypedPath(path_type=Path))
@common_options(node_option("Require a valid certificate for this node here."), output_option)
def check(target: Target, file: Path | None) -> None:
    """Check cluster.conf and the certificates without starting anything.

    If the file is invalid, the command exits with status 2 and prints one line that names the file and the key.

    The members and shared settings in the file apply only until bootstrap. If a node answers, the command shows where
    the file differs from the running cluster. Certificates that are not on this machine are not checked.

    \b
      raftstore config check
      raftstore config check /etc/raftstore/cluster.conf --node vpn-1
    """
    target = target if file is None else replace(target, config_path=file)
    found = target.config
    asked = () if target.node_id is None else target.nodes
    certificates = {node.id: _certificate(found, node, required=node in asked) for node in found.nodes}
    revocations = read_revocations(found.ca_path)
    now = asyncio.run(target.map_if_known())
    in_cluster = {} if now is None else now.revoked
    _show(found, certificates, revocations.shown_names(), shown_names(in_cluster), target.output)
    for notice in found.ignored_keys:
        print_progress(f"raftstore: {notice}")
    for name, before in beyond(in_cluster, revocations.before).items():
        if name in found.node_ids:
            click.echo(
                f"The cluster has revoked a certificate of {name}, but commands on this machine would trust its "
                f"holder. Add this line to {revoked_path(found.ca_path)}: {name} {time_text(before)}",
                err=True,
            )
    for difference in () if now is None else (*found.differences(now), *found.other_addresses(now)):
        click.echo(f"{found.source}: {difference}. The cluster map takes precedence.", err=True)
    for node in found.nodes:
        if certificates[node.id] == "good" and (missing := missing_hosts(node)):
            renewal = shell_command("raftstore cert renew", node.id)
            click.echo(
                f"{node.cert} does not name {' or '.join(missing)}, so curl and Prometheus would refuse the node "
                f"there. Run: {renewal}",
                err=True,
            )
    for node_id in stale_bundles(found):
        bundling = shell_command("raftstore bundle", node_id)
        remedy = f"Run: {bundling}" if node_id in found.node_ids else "Delete it."
        click.echo(f"{bundle_path(found, node_id)} is out of date. {remedy}", err=True)
    bad = [problem for problem in certificates.values() if problem not in ("good", "not here")]
    for unclear in revocations.shown_problems():
        click.echo(unclear, err=True)
    if revocations.problems:
        bad.append(f"{revoked_path(found.ca_path)} has lines that cannot be parsed. Fix them.")
    if bad:
        raise Failure(bad[0])


@config.command("show")
@api_command
def show_settings(target: Target) -> None:
    """Show the current values of the settings that all nodes share.

    Each node reads all other keys from its own cluster.conf.
    """
    now = asyncio.run(read_cluster_map(target, progress=print_progress))
    values = settings_of(now)
    timing = timing_of(values)
    notes = [] if timing is None else [f'The timing is "{timing.name}", for {timing.purpose}.']
    notes.append(f"This is version {now.version} of the cluster map.")
    body = {"version": now.version, "settings": values, "timing": None if timing is None else timing.name}
    show(target.output, body, table_of_one(values.items()), *notes)


@config.command("set")
@click.argument("pairs", metavar="KEY VALUE...", nargs=-1, required=True)
@slow_command
def set_settings(target: Target, pairs: tuple[str, ...]) -> None:
    """Change settings that all nodes share, without downtime.

    Several keys change atomically, because some depend on each other. The key `timing` selects a preset for the leases
    and Raft's timeouts: dedicated, busy or distant, from the fastest takeover to the most tolerant.

    A new timing causes no election and no lost lease. It is refused while a voter responds too slowly for it.

    \b
      raftstore config set timing busy
      raftstore config set timing.lease_ttl_ms 2000
      raftstore config set sessions.ttl_max_ms 30d
      raftstore config set timing.election_timeout_min_ms 500 timing.election_timeout_max_ms 1000
    """
    if len(pairs) % 2:
        raise click.UsageError(f"{pairs[-1]} has no value. Give one or more KEY VALUE pairs.")
    words = [with_plain_spaces(word).strip() for word in pairs]
    changed = {key: _typed_value(key, value) for key, value in zip(words[::2], words[1::2], strict=True)}
    now = asyncio.run(change_settings(target, changed, progress=print_progress))
    values = settings_of(now)
    news = table_of_one((key, values[key]) for key in expand_shorthand(changed))
    show(target.output, {"version": now.version, "settings": values}, news)
    if SHORTHAND in changed:
        _warn_of_stall_limit(target.config.with_settings(values))


def _warn_of_stall_limit(config: ClusterConfig) -> None:
    limit_ms = config.timing.loop_stall_max_ms
    if limit_ms < config.timing.short_lease_ms:
        print_progress(
            f"{config.source} sets timing.loop_stall_max_ms to {limit_ms}, so a longer pause still costs a node its "
            "sessions. Remove that key on each node and restart it. Then the limit follows the timing."
        )


def _typed_value(key: str, text: str) -> int | str:
    """Parse a value, which may be pasted from cluster.conf with its quotes. No setting has 100 digits."""
    if key.endswith("_ms"):
        try:
            return int(MILLISECONDS(text.strip(QUOTES)))
        except click.BadParameter as problem:
            raise ConfigError(f"{key}: {problem.message}") from None
    return int(text) if re.fullmatch(r"\d(_?\d){0,99}", text) else text.strip(QUOTES)


def _certificate(config: ClusterConfig, node: NodeConfig, *, required: bool) -> str:
    if not node.cert.exists() and not required:
        return "not here"
    try:
        check_files(TlsFiles(config.ca_path, node.cert, node.key), config.cluster, node.id)
    except TransportError as problem:
        return str(problem)
    return "good"


def _api_in_words(node: NodeConfig) -> str:
    return str(node.api) if node.api_bind is None else f"{node.api} (listens on {node.api_bind})"


def _show(
    config: ClusterConfig, certificates: dict[str, str], revoked: list[str], in_cluster: list[str], output: str
) -> None:
    about = {"file": config.source, "cluster": config.cluster, "strategy": config.strategy}
    nodes = [
        {"node": n.id, "peer": str(n.peer), "api": str(n.api), "certificate": certificates[n.id]} for n in config.nodes
    ]
    rows = [(n.id, n.peer, n.bind, _api_in_words(n), n.data_dir, certificates[n.id]) for n in config.nodes]
    table = table_of(("NODE", "PEER", "BIND", "API", "DATA", "CERTIFICATE"), rows)
    remarks = [f"Revoked: {', '.join(revoked)}."] if revoked else []
    if in_cluster:
        remarks.append(f"Revoked in the cluster map: {', '.join(in_cluster)}.")
    if config.wireguard is not None and (doubt := doubt_about_mtu(config.wireguard.mtu)):
        print_progress(f"raftstore: {config.source}: wireguard.mtu: {doubt}")
    for clash in clashes_in(config.wireguard, config.nodes):
        print_progress(f"raftstore: {config.source}: {clash}")
    body = {**about, "nodes": nodes, "revoked": revoked, "revoked_by_cluster": in_cluster}
    show(output, body, table_of_one(about.items()), table, *remarks)
