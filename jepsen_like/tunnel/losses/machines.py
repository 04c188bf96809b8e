"""A small machine for a gateway or the plain server, made of cgroups. Its load cannot exhaust the real machine.

As under systemd, the node's service and all other work are sibling cgroups, and the service gets the unit's
reservations.
"""

import contextlib
import shlex
import sys
import tempfile
from pathlib import Path

from jepsen_like.tunnel.waiting import TrialError
from raftstore import deploy
from raftstore.system import priority
from raftstore.testing.child import EXIT_WAIT_S, ChildProcess, kill_all
from raftstore.testing.waiting import wait_until

CGROUPS = Path("/sys/fs/cgroup")
CPU_QUOTA_US = 25_000  # per 100 ms, which is a quarter of a CPU
MACHINE_WEIGHT = 800  # high enough to get the full CPU quota while other experiments run
MEMORY_BYTES = 512 << 20
MEMORY_LEFT_BYTES = 16 << 20  # what the memory hog leaves for the page cache and for other processes to grow
BACKUP_JOBS = 8

SERVICE = "service"
OTHERS = "others"

_BACKUP = "exec gzip -9 > /dev/null < <(exec tar c /usr)"  # `tar` dies of SIGPIPE when `gzip` is killed.
# Reading the holes of a sparse file fills the page cache without any I/O. /tmp may be a tmpfs, which would not cache.
_HOG = """
import sys, tempfile
taken = b"x" * int(sys.argv[1])
with tempfile.TemporaryFile(dir="/var/tmp") as file:
    file.truncate(1 << 30)
    while True:
        if not file.read(1 << 20):
            file.seek(0)
"""


def unit_setting(name: str) -> str:
    """Return a setting from the packaged systemd unit."""
    lines = deploy.text(deploy.UNIT).splitlines()
    return next(line.partition("=")[2] for line in lines if line.startswith(f"{name}="))


def cgroup_version() -> int:
    """Return the cgroup version that provides the controllers here. Version 1 has nothing like `MemoryMin`."""
    return 2 if (CGROUPS / "cgroup.controllers").exists() else 1


class SmallMachine:
    """Memory is limited from the start, and CPU once the first load starts. Raises TrialError without cgroups."""

    def __init__(self) -> None:
        self._made: list[Path] = []
        self._jobs: list[ChildProcess] = []
        self._is_unified = cgroup_version() == 2
        try:
            self._cpu, self._memory = self._make_unified() if self._is_unified else self._make_legacy()
        except OSError as problem:
            self.close()
            raise TrialError(f"this row needs cgroups with the cpu and memory controllers: {problem}") from None

    def _make_unified(self) -> tuple[Path, Path]:
        """Only the root may have both processes and children with controllers, so the machine goes there."""
        machine = self._make_groups(CGROUPS)
        (machine / "cgroup.subtree_control").write_text("+cpu +memory")
        (machine / "cpu.weight").write_text(str(MACHINE_WEIGHT))
        (machine / "memory.max").write_text(str(MEMORY_BYTES))
        (machine / SERVICE / "cpu.weight").write_text(unit_setting("CPUWeight"))
        (machine / SERVICE / "memory.min").write_text(unit_setting("MemoryMin"))
        return machine, machine

    def _make_legacy(self) -> tuple[Path, Path]:
        cpu = self._make_groups(_own_group("cpu"))
        memory = self._make_groups(_own_group("memory"))
        (memory / "memory.limit_in_bytes").write_text(str(MEMORY_BYTES))
        for group, weight in ((cpu, MACHINE_WEIGHT), (cpu / SERVICE, int(unit_setting("CPUWeight")))):
            (group / "cpu.shares").write_text(str(weight * 1_024 // 100))
        return cpu, memory

    def _make_groups(self, parent: Path) -> Path:
        machine = Path(tempfile.mkdtemp(prefix="raftstore-losses-", dir=parent))
        self._made.append(machine)
        for name in (SERVICE, OTHERS):
            (machine / name).mkdir()
            self._made.append(machine / name)
        return machine

    # --- what runs here -----------------------------------------------------------------------------------------------
    def enter_service(self) -> list[str]:
        """Return the command prefix that runs a node here as the systemd unit would."""
        return [*self._enter(SERVICE), "nice", "-n", str(int(unit_setting("Nice")) - priority.nice())]

    def adopt(self, pid: int, group: str) -> None:
        """Move a running process into SERVICE or OTHERS."""
        for path in self._process_lists(group):
            path.write_text(str(pid))

    def start_backup(self) -> None:
        """Run the nightly job."""
        for _ in range(BACKUP_JOBS):
            self._start("bash", "-c", _BACKUP)

    def start_memory_hog(self) -> None:
        """Take nearly all free memory, and keep the kernel reclaiming the rest."""
        used = int((self._memory / ("memory.current" if self._is_unified else "memory.usage_in_bytes")).read_text())
        self._start(sys.executable, "-c", _HOG, str(max(0, MEMORY_BYTES - used - MEMORY_LEFT_BYTES)))

    def check_load(self) -> None:
        """Raise TrialError if a job has exited, because the row would measure an idle machine."""
        if statuses := [job.returncode for job in self._jobs if not job.is_running]:
            raise TrialError(f"a load-generating job exited early with status {statuses[0]}")

    def _start(self, *command: str) -> None:
        """Few containers may lower an OOM score, so raise the job's instead, which gives the same order."""
        (self._cpu / ("cpu.max" if self._is_unified else "cpu.cfs_quota_us")).write_text(str(CPU_QUOTA_US))
        score = -int(unit_setting("OOMScoreAdjust"))
        self._jobs.append(ChildProcess([*self._enter(OTHERS), "choom", "-n", str(score), "--", *command]))

    def _enter(self, group: str) -> list[str]:
        moves = "".join(f"echo $$ > {shlex.quote(str(path))}; " for path in self._process_lists(group))
        return ["sh", "-ec", f'{moves}exec "$@"', "sh"]

    def _process_lists(self, group: str) -> set[Path]:
        return {machine / group / "cgroup.procs" for machine in (self._cpu, self._memory)}

    def close(self) -> None:
        """Kill the jobs and remove the cgroups. All other processes here must have been killed."""
        kill_all(self._jobs)
        while self._made:
            wait_until(self._remove_last, f"{self._made[-1]} is empty", within_s=EXIT_WAIT_S)

    def _remove_last(self) -> bool:
        with contextlib.suppress(OSError):  # A process is still exiting.
            self._made[-1].rmdir()
            self._made.pop()
            return True
        return False


def _own_group(controller: str) -> Path:
    """Return this process's v1 cgroup. Its limits also apply to the cgroups below it."""
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        if controller in controllers.split(","):
            return CGROUPS / controller / path.lstrip("/")
    raise FileNotFoundError(f"the {controller} cgroup controller is not available")
