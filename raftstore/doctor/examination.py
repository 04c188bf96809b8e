"""Finds out which nodes belong on this machine and which checks they need, and runs them within a time limit."""

import os
import socket
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import Future
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import IO

from raftstore.config import ClusterConfig, NodeConfig
from raftstore.config.clashes import clashes_in
from raftstore.doctor import conntrack, reserve
from raftstore.doctor.certificates import check_certificates
from raftstore.doctor.client_ranges import check_lan_hosts, check_ranges_are_free
from raftstore.doctor.clock import check_clock
from raftstore.doctor.disk import check_disk
from raftstore.doctor.gateway import hook_jobs, wireguard_jobs
from raftstore.doctor.host_names import ResolvedNames, check_names, listens_at, reached_at
from raftstore.doctor.jobs import Job, run_within
from raftstore.doctor.old_server import OldServer
from raftstore.doctor.owners import check_owners
from raftstore.doctor.report import AS_ROOT, Check, Report, Verdict
from raftstore.doctor.tcp_ports import OTHER_PORT, OWN_PORT, Port, check_port, probing_context
from raftstore.errors import ConfigError, RaftstoreError
from raftstore.members import WITNESS
from raftstore.system.platform import require_node_platform
from raftstore.transport.own_address import is_wildcard, resolves_to_loopback
from raftstore.wireguard.kernel import state as kernel
from raftstore.wireguard.kernel.lan_interface import auto_keys, lan_interface, with_interface
from raftstore.wireguard.server_files.model import Server
from raftstore.wireguard.server_files.reading import read_server_file

TIMEOUT_S = 10.0
SCAN_TIMEOUT_S = 120.0


def examine(
    config: ClusterConfig,
    node_id: str | None = None,
    *,
    gated_devices: Sequence[str] = (),
    has_gate: bool = True,
    needs_others: bool = True,
    timeout_s: float = TIMEOUT_S,
    replacing: Path | IO[bytes] | None = None,
    scan: bool = False,
    has_announce_program: bool = False,
) -> Report:
    """Examine this machine for the node `node_id`, or for the nodes of `config` that it seems to be.

    `gated_devices` are the devices of `--gate`, and `has_gate` is false for `--no-gate`. This blocks for about
    `timeout_s` seconds at most, after up to 30 for the name server. Any check that has not finished by then is reported
    as unchecked. Raises ConfigError if `config` has no such node. Without `needs_others`, another node that does not
    resolve or answer yet is not a problem.

    `replacing` is the file of a plain WireGuard server that still runs here. The machine is then checked as it will be
    once that server has stopped and the virtual IP has been removed from its interface.

    `scan` also looks for other machines in the clients' range. That is slow on purpose, and adds up to 80 seconds.

    `has_announce_program` is true for `--announce`. It leaves out the checks that apply only to a LAN.
    """
    require_node_platform()
    server = None if replacing is None else read_server_file(replacing)
    if server is not None and config.wireguard is None:
        raise ConfigError(f"{config.source} has no [wireguard] table, so its nodes cannot replace a WireGuard server.")
    own: tuple[NodeConfig, ...] = () if node_id is None else (config.node(node_id),)
    names = ResolvedNames(config)
    end_s = time.monotonic() + timeout_s
    checks = [
        Check("address", Verdict.WARNING, f"{clash.key}: {clash.problem}", clash.remedy)
        for clash in clashes_in(config.wireguard, config.nodes)
        if clash.key != "wireguard.tunnel_addresses"  # `check_ranges_are_free` says more about those.
    ]
    if not own:
        own, how_found = _find_own_nodes(config, names)
        checks.append(how_found)
    if any(node.role != WITNESS for node in own):
        config = _with_lan_interface(config, checks)
    left_s = max(0.0, end_s - time.monotonic())
    jobs = jobs_for(
        config,
        own,
        names,
        gated_devices,
        has_gate=has_gate,
        needs_others=needs_others,
        timeout_s=left_s,
        replacing=server,
        has_announce_program=has_announce_program,
        tries_write=True,
    )
    # A running node repeats `jobs_for`, and has proven by starting that it can use its files.
    jobs += [Job("owner", partial(check_owners, config, node)) for node in own]
    checks += run_jobs(jobs, left_s, timeout_s)
    if scan and config.wireguard is not None and any(node.role != WITNESS for node in own):
        # It runs alone, because the other checks cause ARP packets too.
        checks += run_jobs([Job("address", partial(check_lan_hosts, config.wireguard))], SCAN_TIMEOUT_S, SCAN_TIMEOUT_S)
    return Report(tuple(node.id for node in own), tuple(checks))


def _with_lan_interface(config: ClusterConfig, checks: list[Check]) -> ClusterConfig:
    """Replace "auto" as `raftstore install` would, and add a check with the result."""
    gateways = config.wireguard
    if gateways is None or not (keys := auto_keys(gateways)):
        return config
    try:
        name = lan_interface(gateways, kernel.links())
    except (RaftstoreError, OSError) as problem:
        checks.append(Check("devices", Verdict.PROBLEM, str(problem), "Pass it to `raftstore install --interface`."))
        return config
    checks.append(Check("devices", Verdict.OK, f"`raftstore install` uses {name} as {' and '.join(keys)}"))
    return replace(config, wireguard=with_interface(gateways, name))


def jobs_for(
    config: ClusterConfig,
    own: Sequence[NodeConfig],
    names: ResolvedNames,
    gated_devices: Sequence[str],
    *,
    has_gate: bool,
    needs_others: bool,
    timeout_s: float,
    replacing: Server | None = None,
    has_announce_program: bool = False,
    tries_write: bool = False,
) -> list[Job]:
    """Return all checks of a machine on which the nodes `own` belong. `examine` explains the other arguments.

    A running node needs no `tries_write`, because it writes all the time.
    """
    is_wireguard_gateway = config.wireguard is not None and any(node.role != WITNESS for node in own)
    shows_table = conntrack.SHOWN_BY if is_wireguard_gateway else ""
    return [
        Job("address", partial(check_names, config, own, names, needs_others=needs_others)),
        *(Job("certificate", partial(check_certificates, config, node)) for node in own),
        *(Job("disk", partial(check_disk, config, node, tries_write=tries_write)) for node in own),
        Job("clock", check_clock),
        Job(conntrack.NAME, partial(conntrack.check_conntrack, config, own), shows_table),
        *_gateway_jobs(
            config,
            own,
            names,
            gated_devices,
            has_gate=has_gate,
            replacing=replacing,
            has_announce_program=has_announce_program,
        ),
        *(
            Job("port", partial(_probe, config, own, port, timeout_s), OWN_PORT if port.is_own else OTHER_PORT)
            for port in _ports(config, own, names, needs_others=needs_others)
        ),
    ]


def run_jobs(jobs: Sequence[Job], left_s: float, timeout_s: float) -> list[Check]:
    """Run the checks concurrently, within what is left of the time limit `timeout_s`."""
    futures = run_within(left_s, [job.run for job in jobs])
    return [check for job, future in zip(jobs, futures, strict=True) for check in _outcome(job, future, timeout_s)]


def _find_own_nodes(config: ClusterConfig, names: ResolvedNames) -> tuple[tuple[NodeConfig, ...], Check]:
    """Return the nodes of this machine, and a check that says how they were found. A test cluster has all on one.

    The address is the best sign. But a missing address is one of the faults to detect, so fall back to weaker signs.
    """
    if found := tuple(node for node in config.nodes if names.local(node.peer) or _has_bind(node, names)):
        return found, _found(found, "its addresses")
    machine = socket.gethostname().lower().partition(".")[0]
    by_name = tuple(node for node in config.nodes if machine in (node.id, node.peer.host.partition(".")[0]))
    if by_name:
        return by_name, _found(by_name, "its host name")
    by_key = tuple(node for node in config.nodes if os.path.exists(node.key))
    if len(by_key) == 1:
        return by_key, _found(by_key, "the only key on it")
    detail = f"no node of {config.source} has an address or the name of this machine, so most checks are skipped"
    return (), Check("node", Verdict.PROBLEM, detail, "Use --node to specify this machine's node.")


def _has_bind(node: NodeConfig, names: ResolvedNames) -> bool:
    """Return whether the node's bind address shows that it runs on this machine.

    Every machine has the wildcard and loopback addresses, so they prove nothing.
    """
    return not is_wildcard(node.bind) and not node.bind.is_loopback() and bool(names.local(node.bind))


def _found(nodes: tuple[NodeConfig, ...], sign: str) -> Check:
    return Check("node", Verdict.OK, f"this machine is {' and '.join(node.id for node in nodes)}, by {sign}")


def _gateway_jobs(
    config: ClusterConfig,
    own: Sequence[NodeConfig],
    names: ResolvedNames,
    gated_devices: Sequence[str],
    *,
    has_gate: bool,
    replacing: Server | None,
    has_announce_program: bool,
) -> Iterator[Job]:
    gateway = next((node for node in own if node.role != WITNESS), None)
    if gateway is not None and (config.wireguard is not None or gated_devices):
        yield Job(reserve.NAME, partial(reserve.check_reserve, gateway), reserve.SHOWN_BY)
    if gateway is not None and config.wireguard is not None:
        old = None if replacing is None else OldServer(replacing, config.wireguard, gateway.id)
        yield from wireguard_jobs(
            config.wireguard, gateway.id, has_gate=has_gate, old=old, has_announce_program=has_announce_program
        )
        yield Job("routes", partial(check_ranges_are_free, config, config.wireguard, names), notified=True)
    elif gated_devices and has_gate:
        yield from hook_jobs([node.id for node in own], gated_devices)


def _ports(
    config: ClusterConfig, own: Sequence[NodeConfig], names: ResolvedNames, *, needs_others: bool
) -> Iterator[Port]:
    """Return the ports that can be probed. For the others, the check of their address says why not."""
    for node in config.nodes:
        if node in own:
            for key, address in listens_at(config, node).items():
                if local := names.local(address):
                    yield Port(node, key, address, local, is_own=True)
        else:
            for key, address in reached_at(config, node).items():
                resolved = names.resolved(address)
                if resolved and not resolves_to_loopback(address, resolved):
                    yield Port(node, key, address, resolved, is_own=False, must_answer=needs_others)


def _probe(config: ClusterConfig, own: Sequence[NodeConfig], port: Port, timeout_s: float) -> Iterator[Check]:
    for check in check_port(config.cluster, port, probing_context(config, own), timeout_s):
        is_forgiven = check.verdict is Verdict.PROBLEM and not port.must_answer
        yield replace(check, verdict=Verdict.WARNING) if is_forgiven else check


def _outcome(job: Job, future: Future[list[Check]], timeout_s: float) -> list[Check]:
    if not future.done():
        detail = f"this check did not finish within {timeout_s:g} s"
        return [Check(job.name, Verdict.UNCHECKED, detail, "Find out what is hanging, or raise --timeout.")]
    try:
        return future.result()
    except (RaftstoreError, OSError) as problem:  # A program or a privilege is missing.
        is_denied = isinstance(problem, PermissionError) and os.geteuid() != 0
        return [Check(job.name, Verdict.UNCHECKED, str(problem), AS_ROOT if is_denied else "")]
