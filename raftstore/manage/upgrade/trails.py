"""Completes the audit trail of a node before it is converted.

Only the founder has a log afterwards. The others get a snapshot, so their trails have a gap where the founder's extends
further. If the founder's files are on the same machine, the missing events are copied from them.
"""

from collections.abc import Iterator
from pathlib import Path

from raftstore.audit.files import AuditFileWriter
from raftstore.audit.layouts import DATA_FORMAT_1
from raftstore.audit.lines import GAP_EVENT, Stretch, event_line, gap_line
from raftstore.audit.read import read_events
from raftstore.config import ClusterConfig, NodeConfig
from raftstore.ownership.events import Event, chain_next, pack_events
from raftstore.system.disk import Disk

COPIED_EVENTS_MAX = 100_000  # A node that is further behind keeps a gap for the rest.


def complete_audit(
    disk: Disk, config: ClusterConfig, node: NodeConfig, unaudited: list[Stretch], founder_files: Path | None = None
) -> None:
    """Append the events that a crash kept out of the audit files, and then those that only the founder has."""
    names = {"cluster": config.cluster, "node_id": node.id}
    files = AuditFileWriter(node.audit_dir, bounds=config.audit, disk=disk, layout=DATA_FORMAT_1, **names)
    try:
        (number, _, head, _), _ = files.open(may_follow_format_1=True)
        stretches = _own_stretches(unaudited, number)
        if founder_files is not None and disk.exists(str(founder_files)):
            end = (stretches[-1].last, stretches[-1].head) if stretches else (number, head)
            stretches += map(_with_lines, _continuation(disk, founder_files, *end))
        while stretches:
            count = files.store(stretches, head)
            head = stretches[count - 1].head
            del stretches[:count]
    finally:
        files.close()


def _own_stretches(unaudited: list[Stretch], number: int) -> list[Stretch]:
    """Return what the old release would have appended at startup to files that end with this event."""
    stretches = [_with_lines(stretch) for stretch in unaudited if stretch.first > number]
    if stretches and stretches[0].first > number + 1:  # Then the first batch becomes the end of a gap.
        _, last, index, head_after, _, _ = stretches[0]
        line = gap_line(number + 1, last, index, head_after)
        stretches[0] = Stretch(number + 1, last, index, head_after, None, line)
    return stretches


def _continuation(disk: Disk, directory: Path, number: int, head: bytes) -> Iterator[Stretch]:
    """Yield the batches of another trail for as long as they continue the chain that ends with `number` and `head`."""
    events: list[Event] = []
    for line in read_events(directory, number, number + COPIED_EVENTS_MAX, disk):
        event = None if line["event"] == GAP_EVENT else DATA_FORMAT_1.event_of(line)
        if event is None:
            return
        events.append(event)
        if "head" not in line:
            continue
        head = chain_next(head, line["index"], pack_events(events))
        if head.hex() != line["head"] or line["number"] != number + len(events):
            return
        yield Stretch(number + 1, line["number"], line["index"], head, events)
        number = line["number"]
        events = []


def _with_lines(stretch: Stretch) -> Stretch:
    assert stretch.events is not None
    *others, last = stretch.events
    lines = [event_line(event, None, DATA_FORMAT_1) for event in others]
    return stretch._replace(data=b"".join((*lines, event_line(last, stretch.head, DATA_FORMAT_1))))
