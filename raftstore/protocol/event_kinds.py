"""The kinds of event that a node reports, with the severity that `raftstore status`, the page and the alerts share.

The manual shows the comment above each kind. The failure of a single node is only a ticket: if it affects clients, the
alert for that outage pages.
"""

from collections.abc import Mapping
from enum import StrEnum, auto


class Severity(StrEnum):
    """How urgent an event is. The values are those of the label `severity` in metrics and alerts."""

    PAGE = auto()
    """A guarantee is at risk, so someone should investigate now."""
    TICKET = auto()
    """Something needs attention, but can wait until the morning."""
    INFO = auto()
    """Good news or routine. It raises no alert and no remark."""


# These stop the node.
FATAL_KINDS: Mapping[str, Severity] = {
    # The node has met a cluster that `recover` or `snapshot restore` created from its own. See "Old nodes come back".
    "CLUSTER_REPLACED": Severity.PAGE,
    # The node has committed entries that its leader lacks, and keeps its log. See "Machines were restored from images".
    # `status` learns of this stop from the node's peers. Once they have restarted, it shows only an unreachable node.
    "COMMITS_FORGOTTEN": Severity.PAGE,
    # The path now points to a different data directory, as after a late mount. The node exits with status 75, so
    # systemd restarts it on that directory.
    "DIRECTORY_CHANGED": Severity.TICKET,
    # A copy has replaced the data directory of the running node, as when a backup is restored over it, or its newest
    # log segment or `hard_state` was replaced or deleted. It may lack votes and acknowledged changes. Put the original
    # back, or move the copy aside and start the node empty. No node starts on the copy while it contains the file
    # `copied`.
    "DIRECTORY_COPIED": Severity.PAGE,
    # The data directory has been missing for two seconds: it was moved, deleted, unmounted or hidden by an empty
    # volume. Put the data back, or start the node with an empty directory. As for `DIRECTORY_COPIED`, the exit status
    # is 1, because a restart could find a half-restored copy.
    "DIRECTORY_LOST": Severity.TICKET,
    # This is a bug. The log has its traceback. Keep the log and start the node again. If it fails at the same entry,
    # rebuild the node and keep the old directory.
    "INTERNAL_ERROR": Severity.TICKET,
    # The node saw something impossible in a correct cluster, such as two leaders in one term. Find out whether someone
    # restored a directory from a copy. Then proceed as for `STATE_DIVERGENCE`.
    "INVARIANT_VIOLATION": Severity.PAGE,
    # Another process answers at this node's address, so a peer has refused this one. Disable the service on the
    # machine that is the copy. If the message names the file `copied`, the node does not start again while its data
    # directory contains it. No such file keeps the process out if it answers at the address in a peer's `cluster.conf`,
    # and the other one at the address in the cluster map. If the node has moved to the refused machine, run
    # `member update`. If it has moved away from there, disable that machine's service.
    "NODE_DUPLICATE": Severity.PAGE,
    # Another process has joined under this node's id. Find it, and make sure that only one service manager on one
    # machine starts the node.
    "NODE_FENCED": Severity.PAGE,
    # The node was removed from the cluster, and may have been added again since. Disable the service. To bring the node
    # back, run `raftstore member add` if that has not been done, and start it with its new certificate. It may keep its
    # data directory.
    "NODE_REMOVED": Severity.INFO,
    # The cluster uses a protocol level, or a log entry format, that this node's release does not support. Install the
    # release that the other nodes run, and start the node again with the same data directory.
    "RELEASE_TOO_OLD": Severity.TICKET,
    # The node received an intact snapshot that it cannot read. Its own data is unchanged. Run the same release on all
    # nodes. If you already do, this is a bug: keep the logs of both nodes. Then start the node again.
    "SNAPSHOT_UNREADABLE": Severity.TICKET,
    # The node's state differs from the majority's, or was corrupted in memory. Its memory, disk or code has failed. The
    # other nodes keep running. Keep its directory and log for analysis. Then check the hardware, and see "Replace a
    # dead machine".
    "STATE_DIVERGENCE": Severity.PAGE,
    # A disk write failed. See "The disk is full or failing".
    "STORAGE_FAILED": Severity.TICKET,
}

# The node keeps running after these.
OTHER_KINDS: Mapping[str, Severity] = {
    # The audit disk is so slow that events are dropped, which leaves a gap. Use a faster disk for `audit.dir`. Collect
    # the other nodes' files.
    "AUDIT_BACKLOG": Severity.TICKET,
    # The audit disk has caught up.
    "AUDIT_BACKLOG_RECOVERED": Severity.INFO,
    # The header or the end of the newest audit file cannot be read. The unreadable part is kept as `.damaged`. Keep the
    # file, and compare with the audit files of the other nodes.
    "AUDIT_DAMAGED": Severity.TICKET,
    # The audit files cannot be written. The node retries, and operations continue. Check free space and permissions.
    "AUDIT_DISK": Severity.TICKET,
    # The audit files can be written again.
    "AUDIT_DISK_RECOVERED": Severity.INFO,
    # The node has deleted its oldest audit file, as `audit.files_max` asks.
    "AUDIT_FILE_DELETED": Severity.INFO,
    # Another program, such as logrotate, has truncated, renamed, deleted or changed an audit file. The node continues
    # in a new one. See "A file was truncated or removed".
    "AUDIT_FILE_LOST": Severity.TICKET,
    # The damaged audit files were put back or deleted.
    "AUDIT_FILE_LOST_OVER": Severity.INFO,
    # The node received a snapshot instead of individual events. Its audit files record what is missing. The other nodes
    # have the events, so verify the audit files together with theirs.
    "AUDIT_GAP": Severity.INFO,
    # The audit files contradict the log. Run `raftstore audit verify`. Move the node's audit directory aside and keep
    # it.
    "AUDIT_MISMATCH": Severity.PAGE,
    # A closed audit file could not be compressed. No event is lost, and the node tries again each minute. The message
    # has the cause.
    "AUDIT_NOT_COMPRESSED": Severity.TICKET,
    # Writing a group of events took more than a second. Watch the disk.
    "AUDIT_SLOW": Severity.TICKET,
    # A crash left a torn write at the end of an audit file. The node rewrites it from the log. Lines after a run of
    # zeros are kept as `.damaged`. No action is needed.
    "AUDIT_TORN_LINE": Severity.INFO,
    # An event could not be written as text, and was replaced by a gap. This is a bug. Keep the log and the audit files
    # of the other nodes.
    "AUDIT_UNREADABLE_EVENT": Severity.TICKET,
    # The node has stopped writing audit files, because of a bug or for lack of memory. Restart the node soon. It then
    # fills in the missing events from its log.
    "AUDIT_WRITER_DIED": Severity.TICKET,
    # After all nodes had been stopped, the wall clock was behind the last entry, or more than `clock_resume_max_ms`
    # ahead. Or a voter reported a cluster time that is years ahead. Check NTP. The downtime did not fully count toward
    # TTLs. If a voter was wrong, check the memory of the other nodes.
    "CLOCK_NOT_RESUMED": Severity.TICKET,
    # Less than `disk_free_min_bytes` is free. See "The disk is full or failing".
    "DISK_SHORT": Severity.TICKET,
    # Enough space is free again.
    "DISK_SHORT_OVER": Severity.INFO,
    # No write has reached the disk for 5 seconds, or too much is queued for it. See "The disk is full or failing".
    "DISK_STALLED": Severity.TICKET,
    # The disk has recovered.
    "DISK_STALLED_OVER": Severity.INFO,
    # A shutdown with `--drain` could not move all sessions. The rest wait for `raftstore failover`, which works
    # immediately after a graceful shutdown.
    "DRAIN_INCOMPLETE": Severity.TICKET,
    # A binding was committed after its call had timed out. The node does not act for it and detaches it. If there are
    # many, the cluster is too slow for its deadlines.
    "LATE_COMMIT": Severity.TICKET,
    # The event loop was blocked for longer than `loop_stall_max_ms`. The node stopped acting for its sessions. Look for
    # overloaded CPUs, swapping or a paused machine. In a gateway, never block the node's event loop.
    "LOOP_STALLED": Severity.TICKET,
    # The named member sent an invalid message or an impossible term. The node ignored it and closed the connection. Run
    # the same release on all nodes. If you already do, check that member's memory and disk, and consider who may have
    # its key.
    "MALFORMED_MESSAGE": Severity.TICKET,
    # A crash left a torn write at the end of the log, or in one copy of the vote. It was never acknowledged, and the
    # node has removed it. If there was no crash or power loss, check the disk.
    "PARTIAL_WRITE": Severity.TICKET,
    # The named member has stopped with `COMMITS_FORGOTTEN`. See "Machines were restored from images".
    "PEER_KEEPS_COMMITS": Severity.PAGE,
    # The newest snapshot was damaged. The node used the previous one and the log. Check the disk. The bad file is kept
    # as `.bad` until you delete it.
    "SNAPSHOT_CORRUPT": Severity.TICKET,
    # The node could not write a snapshot for lack of space, or postponed it because its audit files were 10 s behind.
    # The log grows in the meantime, and at 8 times `snapshot_every_entries` the audit files get a gap. Free some space,
    # and check the AUDIT events.
    "SNAPSHOT_FAILED": Severity.TICKET,
    # The node was far behind and has installed a snapshot. A gap in its audit files may follow.
    "SNAPSHOT_INSTALLED": Severity.INFO,
    # A snapshot from a peer could not be stored. Check the free space. The leader offers it again.
    "SNAPSHOT_NOT_RECEIVED": Severity.TICKET,
    # A snapshot from a peer exceeds the limits. The leader offers it again.
    "SNAPSHOT_REFUSED": Severity.TICKET,
    # The states of two nodes differ. Unless one of them soon stops with `STATE_DIVERGENCE`, see "Nodes disagree about
    # the state".
    "STATES_DIFFER": Severity.PAGE,
}

SEVERITIES: Mapping[str, Severity] = {**FATAL_KINDS, **OTHER_KINDS}

# Each of these kinds starts a condition that lasts until the node reports the other kind, or until a restart if that is
# None.
LASTS_UNTIL: Mapping[str, str | None] = {
    "AUDIT_BACKLOG": "AUDIT_BACKLOG_RECOVERED",
    "AUDIT_DISK": "AUDIT_DISK_RECOVERED",
    "AUDIT_FILE_LOST": "AUDIT_FILE_LOST_OVER",
    "AUDIT_WRITER_DIED": None,
    "DISK_SHORT": "DISK_SHORT_OVER",
    "DISK_STALLED": "DISK_STALLED_OVER",
}


def severity_of(kind: str) -> Severity:
    """Return the severity of a kind. An unknown one, which a later release may report, is a ticket."""
    return SEVERITIES.get(kind, Severity.TICKET)
