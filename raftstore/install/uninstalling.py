"""`uninstall` stops the node, and removes its kernel state and its systemd unit. Its files and data are kept."""

import os
from collections.abc import Iterator, Mapping
from contextlib import nullcontext
from dataclasses import dataclass, replace
from pathlib import Path

from raftstore.config import ClusterConfig, NodeConfig
from raftstore.config.file import ConfigFile
from raftstore.hook.scripts import copies_beside
from raftstore.install.files import WantedFile, content_of
from raftstore.install.gate_remains import GateRemains, attached_gates
from raftstore.install.machine import InstallError, Machine, no_node_running
from raftstore.install.places import directories_outside
from raftstore.install.record import InstallRecord, read_record, record_path
from raftstore.install.systemd import Service, is_replaceable
from raftstore.manage.bundles.file_format import SERVER_KEY
from raftstore.manage.progress import Progress, silent
from raftstore.members import VOTER, WITNESS
from raftstore.system.polling import Polling
from raftstore.system.shell import shell_command
from raftstore.system.steps import PlannedStep, take_steps
from raftstore.wireguard.kernel.removal import removal_steps

# `wireguard-go` closes its port a moment after its device is deleted. If it stays open for longer than this,
# `uninstall` fails, and the gate stays closed.
PORT_CLOSES_S = 3.0
_POLL_S = 0.1


@dataclass(frozen=True)
class Uninstalled:
    """What `uninstall` has done, or would do."""

    node_id: str | None
    """The node of this machine, or None if none was ever installed."""
    steps: tuple[str, ...] = ()
    """Human-readable descriptions of the changes. Empty if the node was already uninstalled."""
    notes: tuple[str, ...] = ()
    """Human-readable notes on what remains on the machine."""


def uninstall(machine: Machine | None = None, *, dry_run: bool = False, progress: Progress = silent) -> Uninstalled:
    """Shut the installed node down gracefully, and remove its kernel state and its systemd unit.

    It stays a member of its cluster, and `install` brings it back. Raises InstallError if its gate has to stay, because
    a VPN still runs behind it. Everything else has been removed by then. It also raises InstallError if no node is
    installed but there is a gate, such as a container's. It removes only the gate of the installed node.

    Without systemd, as in a container, the caller must stop the node first, and may be any user who can change its
    files.
    """
    machine = machine or Machine()
    if not machine.has_systemd and os.access(machine.directory, os.W_OK):
        machine = replace(machine, owner=os.geteuid())
    with machine.changing("uninstall", dry_run=dry_run, needs_systemd=False):
        record = read_record(machine)
        if record is None:
            others = _other_gates(machine, None)
            if others and not dry_run:
                raise InstallError(" ".join(["No node is installed on this machine, so nothing was changed.", *others]))
            return Uninstalled(None, notes=others)
        taken = take_steps(_service_steps(machine, Service(machine, record.node_id)), progress, dry_run=dry_run)
        config = _config_with_node(machine, record)  # The node stops even if this file is broken.
        node = config.node(record.node_id)
        with nullcontext() if dry_run else no_node_running(node):
            taken += clear_kernel(config, node, machine.bpffs, record.sysctls, progress, dry_run=dry_run)
        if record.sysctls and not dry_run:  # From now on their values are the operator's.
            WantedFile(record_path(machine), replace(record, sysctls={}).as_bytes()).write()
        notes = (*_notes(machine, config, node), *_kept_scripts(record), *_other_gates(machine, node.id))
        return Uninstalled(node.id, tuple(taken), notes)


def _kept_scripts(record: InstallRecord) -> Iterator[str]:
    hook = record.options.hook
    if hook is not None and copies_beside(Path(hook)):
        yield (
            f"The scripts stay in {Path(hook).parent}, because OpenVPN does not start without them. They refuse every "
            "client until the node is back, or you remove them from its configuration."
        )


def _other_gates(machine: Machine, node_id: str | None) -> tuple[str, ...]:
    """Return a note on each gate but this node's. Only a node's own files tell what runs behind its gate."""
    return tuple(
        f"The gate of {name} stays, and drops its VPN's packets unless that node is serving. If it runs in a "
        'container, uninstall it there, as "Containers" in the manual says. Otherwise see "Remove a gate".'
        for name in attached_gates(machine.bpffs)
        if name != node_id
    )


def _config_with_node(machine: Machine, record: InstallRecord) -> ClusterConfig:
    """Return the machine's cluster.conf. If `member remove` has deleted the node's table there, add a placeholder."""
    config = ClusterConfig.load(machine.config_path)
    if record.node_id in config.node_ids:
        return config
    values = ConfigFile.read(machine.config_path).values
    was_witness = config.wireguard is not None and SERVER_KEY not in record.checksums
    values["node"].append(
        {"id": record.node_id, "peer": "removed.invalid:1", "role": WITNESS if was_witness else VOTER}
    )
    return ClusterConfig.from_dict(values, base_dir=config.base_dir, source=config.source)


def _service_steps(machine: Machine, service: Service) -> Iterator[PlannedStep]:
    """Yield the steps that remove the service.

    The service is disabled first, so that it stays down if the machine reboots halfway through.
    """
    if not machine.has_systemd:
        return
    state = service.state()
    text = content_of(machine.unit_path)
    is_ours = text is not None and is_replaceable(text)
    if state.is_enabled:
        yield PlannedStep(f"disable {service.name}", service.disable)
    if not state.is_down or state.active == "failed":
        yield PlannedStep(f"stop {service.name}", service.stop)
    if is_ours:
        yield PlannedStep(f"remove {machine.unit_path}", machine.unit_path.unlink)
    if is_ours or state.needs_reload:
        yield PlannedStep("reload the systemd units", service.reload)


def clear_kernel(
    config: ClusterConfig,
    node: NodeConfig,
    bpffs: str,
    original_sysctls: Mapping[str, int],
    progress: Progress = silent,
    *,
    dry_run: bool = False,
) -> list[str]:
    """Remove what a stopped node has left in the kernel, and return the steps.

    The gate is closed first and removed last. gate_remains.py explains why no client can pass in between, or
    afterwards.
    """
    gate = GateRemains(node.id, bpffs)
    if not dry_run:
        gate.shut()
    gateways = None if node.role == WITNESS else config.wireguard
    steps = () if gateways is None else removal_steps(gateways, node.id, original_sysctls)
    taken = take_steps(steps, progress, dry_run=dry_run)
    if not dry_run:
        _wait_until_unneeded(gate, PORT_CLOSES_S if taken else 0)
    elif gateways is None and (why := gate.why_needed()):
        progress(f"would leave the gate closed, because {why}")
        return taken
    return taken + take_steps(gate.steps(), progress, dry_run=dry_run)


def _wait_until_unneeded(gate: GateRemains, wait_s: float) -> None:
    polling = Polling(wait_s, _POLL_S)
    while why := gate.why_needed():
        if not polling.pause_blocking():
            raise InstallError(
                f"The node is stopped, but its gate stays and drops the VPN's packets, because {why}. Other gateways "
                "may serve those clients by now. Stop the VPN, and run this again."
            )


def _notes(machine: Machine, config: ClusterConfig, node: NodeConfig) -> Iterator[str]:
    data = node.data_dir.resolve()
    others = [path for path in directories_outside(config, node, machine) if path != data]
    also = "".join(f", {path}" for path in others)
    yield f"The data stays in {data}{also}. cluster.conf and the private keys stay in {machine.directory}."
    text = content_of(machine.unit_path)
    if text is not None and not is_replaceable(text):
        yield f"{machine.unit_path} is kept, because it was edited on this machine."
    for directory in sorted(machine.unit_path.parent.glob("raftstore@*.service.d")):
        yield f"Your own settings stay in {directory}."
    removal = shell_command("raftstore member remove", node.id, options="--lost")
    yield f"If {node.id} is gone for good and still a member, run: {removal}"
    if not machine.has_systemd:
        yield f"This machine has no systemd, so make sure that nothing starts {node.id} again."
