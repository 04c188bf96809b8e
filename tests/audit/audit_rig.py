"""An audit trail that writes only on demand, a history to write, and a disk that fails and loses data."""

import errno
import random
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from jepsen_like.sim.machine.disk import SimDisk
from raftstore.audit.lines import parse_line
from raftstore.audit.read import list_files, open_lines
from raftstore.audit.trail import AuditTrail, Pace
from raftstore.audit.verify import VerifyReport, verify_files
from raftstore.config.tables import AuditTable
from raftstore.ownership.events import EVENT_CODES, GENESIS_HEAD, chain_next, pack_events
from raftstore.system.disk import Disk

NO_PAUSE = Pace(slice_s=0.0, retry_first_s=0.0, retry_last_s=0.0, tidy_s=0.0)
Batch = tuple[int, int, list[tuple[Any, ...]], bytes]


def history(batches: int, per_batch: int = 3) -> list[Batch]:
    """Batches of events, each with its log index and head. Every other entry of this log has no events."""
    log: list[Batch] = []
    number, head = 1, GENESIS_HEAD
    for k in range(1, batches + 1):
        events = []
        for _ in range(1 + k % per_batch):
            session = f'a"b\\{number}'  # JSON must escape some of these characters.
            first = number + len(events)
            events.append(
                (
                    first,
                    2 * k,
                    1000 * k,
                    1_700_000_000_000 + k,
                    EVENT_CODES["Reattached"],
                    session,
                    "vpn-1",
                    2,
                    2**63,
                    first,
                    1,
                    1,
                    "vpn-1",
                )
                + (1, first, None, None, None)
            )
        head = chain_next(head, 2 * k, pack_events(events))
        log.append((2 * k, number, events, head))
        number += len(events)
    return log


def tidy(trail: AuditTrail) -> None:
    """Let the writer finish compressing and deleting."""
    while trail.tidy():
        pass


class FaultyDisk(SimDisk):
    """A simulated disk. Every call of the kind that `fault` names fails: "write", "sync" or "sync_dir"."""

    def __init__(self, seed: int = 0) -> None:
        super().__init__(random.Random(seed))
        self.fault = ""

    def may_fail(self, kind: str, path: str) -> None:
        if kind == self.fault:
            raise OSError(errno.EIO, "Input/output error")

    def sync_dir(self, path: str) -> None:
        self.may_fail("sync_dir", path)
        super().sync_dir(path)


@dataclass
class Rig:
    """An audit trail whose writer runs only when the test calls `turn`."""

    file_bytes_max: int = 1 << 20
    files_max: int = 0
    backlog_events_max: int = 1000
    disk: Disk = field(default_factory=FaultyDisk)
    directory: Path = Path("/data/audit")
    troubles: list[str] = field(default_factory=list)
    details: list[str] = field(default_factory=list)

    def trail(self, *, start_writer: bool = False, node_id: str = "vpn-1", **options: Any) -> AuditTrail:
        trail = AuditTrail(
            self.directory,
            cluster="office",
            node_id=node_id,
            bounds=AuditTable(
                file_bytes_max=self.file_bytes_max,
                files_max=self.files_max,
                backlog_events_max=self.backlog_events_max,
            ),
            on_problem=self.note,
            disk=self.disk,
            **{"pace": NO_PAUSE, **options},
        )
        trail.open(start_writer=start_writer)
        return trail

    def note(self, kind: str, detail: str) -> None:
        self.troubles.append(kind)
        self.details.append(detail)

    def write(self, log: list[Batch]) -> AuditTrail:
        """Append `log`, make each batch durable, and close the trail."""
        trail = self.trail()
        for batch in log:
            trail.append(*batch)
            trail.turn()
        if self.files_max:  # Otherwise the files stay uncompressed, so that tests can edit them.
            tidy(trail)
        trail.close(1.0)
        return trail

    def files(self) -> list[Path]:
        return list_files(self.directory, self.disk)

    def content(self, path: Path) -> bytes:
        with open_lines(path, self.disk) as file:
            return file.read()

    def put(self, path: Path, content: bytes) -> None:
        """Replace the content of a file."""
        file = self.disk.open(str(path))
        file.truncate(0)
        file.pwrite(content, 0)

    def lines(self, path: Path) -> list[dict[str, Any]]:
        return [parse_line(line) or {} for line in self.content(path).splitlines(keepends=True)]

    def numbers(self) -> list[int]:
        return [line["number"] for path in self.files() for line in self.lines(path) if "number" in line]

    def verify(self) -> VerifyReport:
        return verify_files(self.files(), self.disk)

    def assert_holds(self, log: list[Batch]) -> None:
        """Check that the trail has every event of `log` once and in order, and that its hash chain verifies."""
        assert self.numbers() == [event[0] for batch in log for event in batch[2]]
        report = self.verify()
        assert (report.problems, report.gaps, report.unfinished) == ([], [], "")
        assert (report.last, report.head) == (self.numbers()[-1], log[-1][3])
