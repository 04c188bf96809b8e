"""`install` puts the node of a bundle on this machine, and starts it."""

import asyncio
import grp
import os
import shlex
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from raftstore.config import ClusterConfig
from raftstore.doctor import Report, Verdict
from raftstore.errors import ConfigError, RaftstoreError
from raftstore.install import data_link, files, occupant, places
from raftstore.install.expected_key import is_unexpected
from raftstore.install.files import WantedFile, content_of, steps_for
from raftstore.install.interfaces import with_interfaces
from raftstore.install.machine import InstallError, Machine, no_node_running
from raftstore.install.record import InstallRecord, checksum, read_record, record_path
from raftstore.install.scripts import plan_scripts
from raftstore.install.staging import config_in, examine_staged, staged
from raftstore.install.systemd import Service, is_replaceable, is_written_by_install, unit_text
from raftstore.manage.bundles.file_format import CONFIG, REVOKED, SERVER_KEY, Bundle
from raftstore.manage.cluster import Cluster
from raftstore.manage.progress import Progress, silent
from raftstore.manage.views import Unanswered
from raftstore.members import WITNESS
from raftstore.service.options import RunOptions
from raftstore.status import Status
from raftstore.storage.identity import FILE_NAME as IDENTITY
from raftstore.system.shell import shell_command
from raftstore.system.steps import PlannedStep, take_steps
from raftstore.wireguard.kernel.removal import current_sysctls

_BUNDLE_CHECKS = ("certificate", "key")  # the checks whose problems would also harm a running node


@dataclass(frozen=True)
class Installed:
    """What `install` has done, or would do."""

    steps: tuple[str, ...]
    """Human-readable descriptions of the changes. Empty if the bundle was already installed."""
    notes: tuple[str, ...]
    """Human-readable notes on what the operator should know or do."""
    next_steps: str
    """Human-readable advice on what to run next. Empty after a dry run."""


def install(
    bundle: Bundle,
    machine: Machine | None = None,
    *,
    options: RunOptions | None = None,
    allowed: Iterable[Path] = (),
    allow_older: bool = False,
    interface: str | None = None,
    start: bool = True,
    dry_run: bool = False,
    progress: Progress = silent,
    examined: Callable[[Report], None] = lambda report: None,
) -> Installed:
    """Put the files of a bundle in place, install the systemd unit, and start the node.

    `options` are for the service, and default to those of the last call. `allowed` are directories into which
    the bundle's cluster.conf may point. `examined` gets the checks of `raftstore doctor`, which come before any change.
    Without `start` there are no such checks, and the service is neither enabled nor started. That also works without
    systemd, as in a container, and for any user who owns the directories. There is then no unit. `interface` replaces
    "auto" in `outer` and `inner`. It is needed only if the machine's addresses leave the choice open.

    If the hook is /etc/raftstore/hook and there is no such file, it writes the scripts for OpenVPN there. It replaces
    their unedited copies from earlier releases.

    A running node is never restarted, because a script that updates all machines would stop the whole cluster. It
    picks up new certificates automatically. Raises InstallError, BundleError or ConfigError.
    """
    machine = machine or Machine()
    if not machine.has_systemd:
        machine = replace(machine, owner=os.geteuid())
    with machine.changing("install", dry_run=dry_run, needs_systemd=start), staged(bundle) as stage:
        plan = _Plan(with_interfaces(bundle, machine, interface, progress), machine, options, allowed)
        if not allow_older:
            plan.check_is_not_older()
            plan.check_key_is_expected()
        steps = list(plan.file_steps())
        if start:
            report = plan.examine(stage)
            examined(report)
            plan.check_may_start(report)
            steps += plan.service_steps()
        taken = take_steps(steps, progress, dry_run=dry_run)
        if dry_run:
            next_steps = ""
        else:
            next_steps = plan.wait_for_node() if start else plan.how_to_start()
        return Installed(tuple(taken), tuple(plan.notes), next_steps)


class _Plan:
    """Compares the bundle with the machine, and plans the steps that install it. It does not run them."""

    def __init__(self, bundle: Bundle, machine: Machine, options: RunOptions | None, allowed: Iterable[Path]) -> None:
        self.notes: list[str] = []
        self._bundle = bundle
        self._machine = machine
        self._has_new_options = options is not None
        self._service = Service(machine, bundle.node_id)
        self._state = self._service.state()

        bundled = config_in(bundle, machine)
        self._installed_text = content_of(machine.config_path)
        installed = None if self._installed_text is None else ClusterConfig.load(machine.config_path)
        record = read_record(machine)
        occupant.check_names(bundle, machine, record, installed)
        self._previous = record or InstallRecord(bundle.cluster, bundle.node_id)
        self._options = self._previous.options if options is None else options
        self._allowed = sorted({*self._previous.allowed, *(str(path.absolute()) for path in allowed)})
        self._check_paths(bundled, installed)

        self._config = installed if installed is not None and self._is_config_edited() else bundled
        self._needs_link = data_link.is_needed(self._config.node(bundle.node_id), machine)
        if self._needs_link:  # The paths must be usable both as written and as the symlink resolves them.
            places.check_usable(self._config, self._config.node(bundle.node_id), machine)
            self._config = data_link.as_linked(self._config, machine)
        self._node = self._config.node(bundle.node_id)
        places.check_usable(self._config, self._node, machine)
        occupant.check_files(bundle, machine, self._config)
        self._installed_key: Path | None = None
        if installed is not None and bundle.node_id in installed.node_ids:
            self._installed_key = installed.node(bundle.node_id).key
            occupant.check_files(bundle, machine, installed)  # The bundle may name other places for the same files.
            occupant.check_data_stays(installed.node(bundle.node_id), self._node)
        if mistake := self._options.mistake(self._config, self._node):
            raise ConfigError(mistake)

    def _is_config_edited(self) -> bool:
        text = self._installed_text
        return (
            text is not None and text != self._bundle.files[CONFIG] and not self._previous.is_from_bundle(CONFIG, text)
        )

    def _check_paths(self, bundled: ClusterConfig, installed: ClusterConfig | None) -> None:
        """Refuse a bundle whose paths lead outside the allowed places.

        The paths in the machine's own cluster.conf are allowed, because root has put them there.
        """
        node_id = self._bundle.node_id
        allowed = [Path(path) for path in self._allowed]
        if installed is not None and node_id in installed.node_ids:
            allowed += places.paths_of(installed, installed.node(node_id)).values()
        places.check_allowed(bundled, bundled.node(node_id), self._machine, allowed)
        directory = self._machine.directory
        if directory.exists() and directory.stat().st_uid != self._machine.owner:
            owner = self._machine.owner or "root"
            remedy = shell_command(f"chown -R {owner}", directory)
            raise InstallError(f"{directory} must belong to {owner}, or the node cannot write. Run: {remedy}")

    def check_is_not_older(self) -> None:
        """Raise InstallError if the bundle would undo a newer one."""
        if why := occupant.why_older(self._bundle, self._config, self._previous):
            raise InstallError(
                f"The bundle is older than what is installed: {why}. Rebuild it with `raftstore bundle`, in the "
                "newest copy of the operator's directory. To downgrade deliberately, add --allow-older."
            )

    def check_key_is_expected(self) -> None:
        """Raise InstallError if the bundle would replace the gateways' key with a stale one."""
        server_key = files.server_key_file(self._bundle, self._config, self._previous)
        if server_key is None or files.replaced_key_file(server_key) is None:
            return
        if is_unexpected(server_key.data.decode().strip(), self._cluster()):
            raise InstallError(
                f"The bundle would replace {server_key.path} with a key that no client expects. Build the bundle where "
                "`raftstore wireguard rotate-key` ran last, or copy server.key from there. To revert deliberately, add "
                "--allow-older."
            )

    # --- files
    def file_steps(self) -> Iterator[PlannedStep]:
        """Yield the steps for all files. Raises InstallError if one is in the way."""
        bundle = self._bundle
        config = self._config
        machine = self._machine
        writable = places.directories_outside(config, self._node, machine)
        unit_file = self._unit_file(writable) if machine.has_systemd else None
        server_key = files.server_key_file(bundle, config, self._previous)
        config_file = WantedFile(machine.config_path, self._kept_config() or bundle.files[CONFIG])
        scripts = plan_scripts(self._options.hook, machine)
        self.notes += scripts.notes
        read_at_start = list(filter(None, (server_key, config_file, *scripts.files, unit_file)))
        read_at_any_time = (files.revoked_file(bundle, config), *files.credentials(bundle, config, self._installed_key))
        wanted = filter(None, (files.replaced_key_file(server_key), *read_at_any_time, *read_at_start))
        changes = [step for file in wanted for step in steps_for(file, machine)]

        has_new_key = server_key is not None and _is_changed(server_key)
        record = self._new_record(has_new_settings=any(map(_is_changed, read_at_start)), has_new_key=has_new_key)
        previous = self._previous.checksums
        both = {name: sorted({*sums, *previous.get(name, ())}) for name, sums in record.checksums.items()}
        yield from self._offer_config()  # first, because a cluster.conf in the record is not offered again
        yield from steps_for(self._record_file(replace(record, checksums=both)), machine)
        yield from files.directory_steps(writable, config)
        yield from self._link_data()
        yield from changes
        if both != record.checksums:
            yield PlannedStep(f"mark {record_path(machine)} as complete", self._record_file(record).write)
        if (unit_file is not None and _is_changed(unit_file)) or self._state.needs_reload:
            yield PlannedStep("reload the systemd units", self._service.reload)

    def _link_data(self) -> Iterator[PlannedStep]:
        if not self._needs_link:
            return
        if os.path.exists(self._node.data_dir / IDENTITY):
            self.notes.append(
                f"{self._node.data_dir} contains data from an earlier installation, and {self._node.id} will use it. "
                "For a new cluster, stop the node and move that directory away."
            )
        yield data_link.step(self._machine)

    def _kept_config(self) -> bytes | None:
        return self._installed_text if self._is_config_edited() else None

    def _offer_config(self) -> Iterator[PlannedStep]:
        """Save the bundle's cluster.conf next to an edited one, if it has changed."""
        if not self._is_config_edited():
            return
        bundled = self._bundle.files[CONFIG]
        offered = places.offered_path(self._machine)
        is_new = not self._previous.is_from_bundle(CONFIG, bundled)
        note = f"{self._machine.config_path} was edited on this machine, so it is kept."
        if is_new or offered.exists():
            note += f" The bundle's version is in {offered}. Merge what you need, and delete it."
        self.notes.append(note)
        if is_new:
            yield from steps_for(WantedFile(offered, bundled), self._machine)

    def _unit_file(self, writable: list[Path]) -> WantedFile:
        path = self._machine.unit_path
        needed = places.needed_directories(self._node)
        wanted = WantedFile(path, unit_text(self._machine, self._options, writable, needed, self._worker_group()))
        own = path.with_name(f"{self._service.name}.service")  # systemd prefers it to the template.
        if os.path.lexists(own):
            raise _foreign_unit(own)
        installed = content_of(path)
        if installed is None or is_replaceable(installed):
            return wanted
        if not is_written_by_install(installed) or self._has_new_options:
            raise _foreign_unit(path)
        self.notes.append(f"{path} was edited on this machine, so it is kept.")
        return WantedFile(path, installed)

    def _worker_group(self) -> str:
        """Return the group that the service must join, if any. systemd would not start it with an unknown one."""
        group = self._config.worker_group
        if self._node.group_socket is None:
            return ""
        try:
            return (grp.getgrgid(int(group)) if group.isdecimal() else grp.getgrnam(group)).gr_name
        except KeyError:
            self.notes.append(
                f"This machine has no group {group}, which worker_group names, so its workers cannot connect. Create "
                "it, and run this again."
            )
            return ""

    def _new_record(self, *, has_new_settings: bool, has_new_key: bool) -> InstallRecord:
        bundle = self._bundle
        state = self._state
        was_outdated = bool(state.run_id) and self._previous.outdated_run == state.run_id
        is_outdated = state.is_running and (has_new_settings or was_outdated)
        if is_outdated and has_new_key:  # After a rotation `status` reports a problem until this restart.
            self.notes.append(
                f"{bundle.node_id} is still running with its old server.key. Restart it now: systemctl restart "
                f"{self._service.name}"
            )
        elif is_outdated:
            self.notes.append(
                f"{bundle.node_id} is still running with its old settings. Restart one node at a time, while "
                f"`raftstore status` reports no problem: systemctl restart {self._service.name}"
            )
        return replace(
            self._previous,
            made_ms=bundle.made_ms,
            checksums={name: [checksum(bundle.files[name])] for name in (CONFIG, SERVER_KEY) if name in bundle.files},
            options=self._options,
            allowed=tuple(self._allowed),
            outdated_run=state.run_id if is_outdated else self._previous.outdated_run,
            sysctls=self._sysctls(),
        )

    def _sysctls(self) -> dict[str, int]:
        """Return what `uninstall` will restore. The first value wins, because later ones may be the gateway's."""
        gateways = self._config.wireguard
        if gateways is None or self._node.role == WITNESS or self._state.is_running:
            return self._previous.sysctls
        return dict(sorted((current_sysctls(gateways) | self._previous.sysctls).items()))

    def _record_file(self, record: InstallRecord) -> WantedFile:
        return WantedFile(record_path(self._machine), record.as_bytes())

    # --- the service
    def examine(self, stage: Path) -> Report:
        """Run the checks of `raftstore doctor` on the machine as it would be after the installation."""
        if revoked := files.revoked_file(self._bundle, self._config):
            revoked._replace(path=stage / REVOKED).write()
        return examine_staged(self._config, self._node.id, self._options, stage)

    def check_may_start(self, report: Report) -> None:
        """Raise InstallError if there is a problem. A running node must still get its new certificate."""
        problems = [check for check in report.checks if check.verdict is Verdict.PROBLEM]
        if self._state.is_running:
            problems = [check for check in problems if check.name in _BUNDLE_CHECKS]
        elif self._state.is_down:
            with no_node_running(self._node):
                pass
        if problems:
            raise InstallError(
                f"Nothing was changed, because {self._node.id} could not work here: {problems[0].detail.rstrip('.')}. "
                "Fix each problem, and run this again. After a change to cluster.conf, `raftstore bundle` writes a new "
                "bundle. Or install the files with --no-start, and edit them here."
            )

    def service_steps(self) -> Iterator[PlannedStep]:
        """Yield the steps after which the node runs, now and after each boot."""
        if not self._state.is_enabled:
            yield PlannedStep(f"enable {self._service.name}", self._service.enable)
        if not self._state.is_running:
            yield PlannedStep(f"start {self._service.name}", self._service.start)

    def how_to_start(self) -> str:
        """Return what to run next if the node is not started."""
        if self._machine.has_systemd:
            return "To start it, run this again without --no-start."
        arguments = ["--config", str(self._machine.config_path), "--node", self._node.id, *self._options.words()]
        command = f"raftstore run {shlex.join(arguments)}"
        return f"This machine has no systemd, so no unit was written. To start the node:\n  {command}"

    def wait_for_node(self) -> str:
        """Wait for the node, and return what to run next. Raises InstallError if it exits or does not answer."""
        self._service.wait_until_started(lambda: self._status() is not None)
        status = self._status()
        if status is None or status["role"] != "new":
            return "The node is running. Check the cluster:\n  raftstore status"
        return (  # A new cluster, a restore and a lost volume look alike from here.
            "The node is running, but is not part of a cluster yet. If it had data before, check that its volume is "
            "mounted.\nOnce all nodes are installed, this says what to do next:\n  raftstore status"
        )

    def _cluster(self) -> Cluster:
        return Cluster(self._machine.config_path, cert_path=self._node.cert, key_path=self._node.key)

    def _status(self) -> Status | None:
        with suppress(RaftstoreError):
            answer = asyncio.run(self._cluster().status_of(self._node))
            return None if isinstance(answer, Unanswered) else answer
        return None


def _is_changed(file: WantedFile) -> bool:
    with suppress(PermissionError):  # in a dry run
        return content_of(file.path) != file.data
    return False


def _foreign_unit(path: Path) -> InstallError:
    return InstallError(
        f"{path} differs from what `raftstore install` writes, so it is kept. Move it away. Then pass its options, "
        "such as --hook, to this command, and put other settings into: systemctl edit raftstore@"
    )
