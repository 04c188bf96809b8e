"""The steps of `raftstore upgrade`: read and check all data directories on this machine, and only then convert them.

A sticky node is converted on its own. In a shared cluster, one node becomes the *founder*: it bootstraps a new cluster
with the state at the end of its log. The others start empty and get that state from it.

**Nothing acknowledged is lost.** The founder has the newest log of a majority (`log_ends.py`). The operator may give an
outdated log end, if that node has run again since, but then that node refuses to be converted. And the founder leads
only once all other nodes have connected with empty directories, as after `raftstore snapshot restore`.

**No session gets two owners.** For the same reason, no old majority is left when the founder starts to lead, and two
founders never lead at all. The state includes every lease that the old cluster granted, and each unexpired one runs for
its full length again. So the machine fences the old processes as it does after any restart of all nodes.
"""

import time
from collections.abc import Callable, Collection, Iterable
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from raftstore.config import ClusterConfig, NodeConfig
from raftstore.errors import InvalidArgument, StorageError
from raftstore.manage.upgrade import exchange
from raftstore.manage.upgrade.log_ends import LogEnd, LogEndsMissing, choose_founder
from raftstore.manage.upgrade.new_directory import make_follower, make_founder
from raftstore.manage.upgrade.old_directory import OldDirectory, check_identity, read_old_directory
from raftstore.manage.upgrade.old_state import OldState
from raftstore.manage.upgrade.replay import InexactError, Replayed, replay
from raftstore.manage.upgrade.trails import complete_audit
from raftstore.ownership.records import TERMINATED
from raftstore.protocol.formats import FIRST_DATA_FORMAT
from raftstore.storage.converted import Conversion, LegacyMapping, read_conversion, write_conversion
from raftstore.storage.identity import check_format, format_version
from raftstore.storage.owned_disk import OwnedDisk
from raftstore.system.disk import Disk
from raftstore.system.users import user_and_host

_DISK = OwnedDisk()


class UpgradeOutcome(NamedTuple):
    """The result for one node's data directory."""

    node_id: str
    has_changed: bool  # False if it already had the current format
    conversion: Conversion | None  # None if it never had another format


@dataclass
class _Directory:
    """A data directory on this machine, and what is known about it so far."""

    node: NodeConfig
    is_current_format: bool
    conversion: Conversion | None = None  # set if its new files are complete
    old: OldDirectory | None = None  # set unless its data is excluded, or its new files are complete
    replayed: Replayed | None = None  # set if all entries of its log are kept
    weights: dict[str, int] = field(default_factory=dict)

    @property
    def needs_new_files(self) -> bool:
        return not self.is_current_format and self.conversion is None


def upgrade(
    config: ClusterConfig, node_ids: Collection[str] = (), log_ends: Iterable[LogEnd] = (), disk: Disk = _DISK
) -> list[UpgradeOutcome]:
    """Convert the data directories of these nodes, or of all that are on this machine. The nodes must be stopped.

    `log_ends` says where the logs on other machines end. Raises LogEndsMissing if more are needed, and StorageError for
    data that cannot be converted exactly. In both cases nothing is changed. After an interruption, call this again.
    """
    given = _by_node(config, log_ends)
    with ExitStack() as locks:
        directories = _open_all(disk, config, node_ids, given, locks)
        if config.is_sticky:
            founders = {directory.node.id: directory.node.id for directory in directories}
            for directory in directories:
                _check_sticky(disk, directory)
        else:
            founders = dict.fromkeys(config.node_ids, _check_shared(disk, config, directories, given))
        here = {directory.node.id: directory.node for directory in directories}
        # A founder comes first, because the others complete their audit trails from its files.
        for directory in sorted(directories, key=lambda each: founders[each.node.id] != each.node.id):
            if directory.needs_new_files:
                founder = founders[directory.node.id]
                _complete_trail(disk, config, directory, here.get(founder))
                _make_new_files(disk, config, directory, founder)
            if not directory.is_current_format:
                exchange.exchange(disk, directory.node.data_dir)
    return [UpgradeOutcome(each.node.id, not each.is_current_format, each.conversion) for each in directories]


def _by_node(config: ClusterConfig, log_ends: Iterable[LogEnd]) -> dict[str, LogEnd]:
    given: dict[str, LogEnd] = {}
    for end in log_ends:
        if config.is_sticky:
            raise InvalidArgument("log_end", "must be omitted, because each sticky node is converted separately")
        if end.last is not None:
            config.node(end.node_id)  # The newest log must belong to a node that can bootstrap the cluster.
        if given.setdefault(end.node_id, end) != end:
            raise InvalidArgument("log_end", f"names {end.node_id} twice, as {given[end.node_id]} and as {end}")
    return given


# --- reading ----------------------------------------------------------------------------------------------------------


def _open_all(
    disk: Disk, config: ClusterConfig, node_ids: Collection[str], given: dict[str, LogEnd], locks: ExitStack
) -> list[_Directory]:
    nodes = [config.node(node_id) for node_id in node_ids or config.node_ids]
    directories = []
    for node in nodes:
        version = format_version(disk, str(node.data_dir))
        if version == FIRST_DATA_FORMAT:
            check_identity(disk, config, node)
            locks.callback(_lock(disk, node))
            directories.append(_open_old(disk, config, node, is_left_out=given.get(node.id) == (node.id, None)))
        elif version is not None:
            check_format(disk, str(node.data_dir))
            directories.append(_Directory(node, True, read_conversion(disk, str(node.data_dir))))
    if not directories:
        places = ", ".join(str(node.data_dir) for node in nodes)
        raise StorageError(f"there is no data directory in {places}; run this on a node's machine")
    return directories


def _lock(disk: Disk, node: NodeConfig) -> Callable[[], None]:
    try:
        return disk.lock(f"{node.data_dir}/lock")
    except BlockingIOError as error:
        problem = f"{node.data_dir}: the directory is in use ({error.strerror})"
        raise StorageError(f"{problem}; stop {node.id}, and run this again") from None


def _open_old(disk: Disk, config: ClusterConfig, node: NodeConfig, *, is_left_out: bool) -> _Directory:
    if exchange.has_begun(disk, node.data_dir):
        return _Directory(node, False, read_conversion(disk, exchange.where_converted(disk, node.data_dir)))
    exchange.check_room(disk, node.data_dir)
    return _Directory(node, False, old=None if is_left_out else read_old_directory(disk, config, node))


def _log_end(directory: _Directory) -> LogEnd:
    if directory.conversion is not None:
        return LogEnd.parse(directory.conversion.log_end)
    return LogEnd(directory.node.id, None) if directory.old is None else directory.old.log_end


# --- checking ---------------------------------------------------------------------------------------------------------


def _check_shared(disk: Disk, config: ClusterConfig, directories: list[_Directory], given: dict[str, LogEnd]) -> str:
    """Choose the founder and return its id. Replay each local log that is the founder's, or a prefix of it."""
    if not given and not any(directory.needs_new_files for directory in directories):
        return ""
    ends = _all_log_ends(config, directories, given)
    founder = choose_founder(ends, config.node_ids)
    assert founder.last is not None
    for directory in directories:
        node = directory.node
        old = directory.old
        if directory.conversion is not None and directory.conversion.founder != founder.node_id:
            raise StorageError(
                f"{node.data_dir} was converted for the log of {directory.conversion.founder}, but according to "
                f"these log ends {founder.node_id} has the newest log. Nothing was changed. Put the files in "
                f"{exchange.KEPT} back on every converted node, as described under "
                '"Roll a conversion back" in the manual, and start over.'
            )
        if old is not None and node.id == founder.node_id:
            directory.replayed = _replay_founder(disk, old)
            choose_founder(ends, directory.replayed.state.machine.nodes)  # cluster.conf may lack old members.
        elif old is not None and old.last[0] == founder.last[0] and old.last <= founder.last:
            # The same leader wrote the last entries of both logs, so the founder's log contains all of this one. Only
            # the audit files depend on this replay. If it fails, they get a gap, which the founder's files fill.
            with suppress(InexactError):
                directory.replayed = replay(disk, old)
    return founder.node_id


def _replay_founder(disk: Disk, old: OldDirectory) -> Replayed:
    """Replay a log that must have every committed entry. The audit files hold only such entries, so they can check."""
    replayed = replay(disk, old)
    if replayed.is_behind_audit:
        raise InexactError(
            f"{old.node.audit_dir}: the audit files continue past event {replayed.state.machine.event_seq}, with "
            f"which the log of {old.node.id} ends. So that log is an older copy, or the files belong to another "
            "log. Nothing was changed. Put the right data directory back, or move these audit files away."
        )
    return replayed


def _all_log_ends(config: ClusterConfig, directories: list[_Directory], given: dict[str, LogEnd]) -> dict[str, LogEnd]:
    ends = dict(given)
    for directory in directories:
        if directory.is_current_format and directory.conversion is None:
            continue  # Its old data is not here, and only the operator can declare it lost.
        end = _log_end(directory)
        if ends.setdefault(end.node_id, end) != end:
            raise StorageError(
                f"{directory.node.data_dir}: --log-end says {given[end.node_id]}, but this directory says {end}. "
                "Nothing was changed. If a node has run in the meantime, stop all nodes, and collect their log ends "
                "again."
            )
    missing = [node_id for node_id in config.node_ids if node_id not in ends]
    if missing:
        raise LogEndsMissing(sorted(ends.values(), key=lambda end: end.node_id), missing)
    return ends


def _check_sticky(disk: Disk, directory: _Directory) -> None:
    """Replay a sticky node's log, and refuse if a session is in transit between nodes."""
    if directory.old is None:
        return
    directory.replayed = _replay_founder(disk, directory.old)
    node = directory.node
    state = directory.replayed.state
    mapping = LegacyMapping(state.weights)
    if not state.is_settled or _holds_sessions_of_others(node.id, state, mapping):
        raise InexactError(
            f"{node.data_dir}: sessions are still moving to the nodes of mapping {state.mapping_epoch}, and this "
            "release cannot move them. Nothing was changed. Start all nodes with the old release, wait until its "
            "`raftstore mapping wait` returns, stop them, and run `raftstore upgrade` again."
        )
    directory.weights = state.weights
    # An id that left this node may be recreated here if its next node was lost. Its versions must not go backwards.
    versions = (version for session_id, version in state.departed.items() if mapping.node_of(session_id) == node.id)
    state.machine.floor = max(versions, default=0)


def _holds_sessions_of_others(node_id: str, state: OldState, mapping: LegacyMapping) -> bool:
    return any(
        mapping.node_of(record.session_id) not in (node_id, None)
        or (record.state != TERMINATED and record.owner != node_id)
        for record in state.machine.sessions.values()
    )


# --- writing ----------------------------------------------------------------------------------------------------------


def _complete_trail(disk: Disk, config: ClusterConfig, directory: _Directory, founder: NodeConfig | None) -> None:
    """Add the missing events to a node's audit trail. `founder` is None if its directory is on another machine."""
    unaudited = [] if directory.replayed is None else directory.replayed.unaudited
    founder_files = None if founder is None or founder == directory.node else founder.audit_dir
    complete_audit(disk, config, directory.node, unaudited, founder_files)


def _make_new_files(disk: Disk, config: ClusterConfig, directory: _Directory, founder: str) -> None:
    node = directory.node
    old = directory.old
    replayed = directory.replayed
    stage = exchange.empty_stage(node.data_dir)
    wall_ms = time.time_ns() // 1_000_000
    if node.id == founder:
        assert old is not None and replayed is not None
        who = user_and_host()
        store_id = make_founder(disk, stage, config, old, replayed.state.machine, who, wall_ms)
    else:
        store_id = make_follower(disk, stage, config, node, wall_ms)
    directory.conversion = Conversion(store_id, str(_log_end(directory)), founder, directory.weights)
    write_conversion(disk, stage, directory.conversion)
