"""Names the workers that an upgrade has left behind. They work beside their node, so this is only a remark."""

from collections.abc import Iterator

from raftstore.status import Status, WorkerRelease
from raftstore.system.wording import counted, listed
from raftstore.version import is_older


def about_older_workers(name: str, status: Status) -> Iterator[str]:
    """Yield a remark for each release that is older than the node's, and one for the workers that report none."""
    for row in status.get("worker_releases", ()):
        workers = counted(row["count"], "worker")
        if row["release"] is None:
            yield (
                f"{name} has {workers} of unknown release{_processes(row)}. Upgrade any that use raftstore 0.11.0 or "
                "older. A worker in another language can send the request `about` to end this remark."
            )
        elif is_older(row["release"], status["release"]):
            yield (
                f"{name} runs {status['release']}, but has {workers} of release {row['release']}{_processes(row)}. "
                "Finish that upgrade before the next one."
            )


def _processes(row: WorkerRelease) -> str:
    if not (pids := row["pids"]):
        return ""
    some = "including " if len(pids) < row["count"] else ""
    return f" ({some}{'process' if len(pids) == 1 else 'processes'} {listed(map(str, pids))})"
