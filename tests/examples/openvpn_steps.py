"""Runs a shell script once for each of its steps, with a fault at that step. A step is a program or a write."""

import subprocess
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

from raftstore.testing.waiting import PATIENCE_S

FAULTS = {
    "fails": "return 1",
    "is killed": "read -r pid _ </proc/self/stat; kill -KILL $pid",  # the shell or subshell that has reached the step
    "all is killed": "kill -KILL 0",  # the script's own process group
}
WRITES = ("echo", "printf")
PROGRAMS = """
awk cat curl cut date find flock grep head hostname id ln logger mv nc od rm sed seq sleep stat timeout touch tr wc
"""

# Each step becomes a function, which numbers its calls with empty files. Any other program is not found.
PRELUDE = """
step() {{
    set -C
    call=1
    until true 2>/dev/null >"$STEPS/$1.$call"; do call=$((call + 1)); done
    set +C
    [ "$1.$call" != "$FAULTY" ] || {{ {fault}; }}
}}
PROGRAMS=$PATH PATH=/nonexistent
{functions}
. "$0"
"""
FUNCTIONS = "\n".join(
    [f'{name}() {{ step {name} && command {name} "$@"; }}' for name in WRITES]
    + [f'{name}() {{ step {name} && PATH=$PROGRAMS command {name} "$@"; }}' for name in PROGRAMS.split()]
)

Done = subprocess.CompletedProcess[str]


def with_each_fault(
    fault: str, command: Sequence[str | Path], environment: Mapping[str, str], prepare: Callable[[], str]
) -> Iterator[tuple[str, Done]]:
    """Yield each step with the result of a run, beginning with "" and no fault. `prepare` returns a run's input."""
    prelude = PRELUDE.format(fault=FAULTS[fault], functions=FUNCTIONS)

    def run(faulty: str) -> tuple[Done, list[str]]:
        with tempfile.TemporaryDirectory() as steps:
            done = subprocess.run(
                ["/bin/sh", "-c", prelude, *command],
                env={**environment, "STEPS": steps, "FAULTY": faulty},
                input=prepare(),
                capture_output=True,  # This also waits for the script's background part.
                text=True,
                timeout=PATIENCE_S,
                start_new_session=True,
            )
            return done, sorted(path.name for path in Path(steps).iterdir())

    done, steps = run("")
    assert steps and "not found" not in done.stderr, done.stderr
    yield "", done
    for step in steps:
        yield step, run(step)[0]
