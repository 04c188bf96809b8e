"""Lists the scenes of `workers`, and plays them on a cluster of their own."""

from __future__ import annotations

from pathlib import Path

from jepsen_like import store as runs
from jepsen_like.opening import scenes
from jepsen_like.opening.handles import ends, moves, node_faults, races, refusals, worker_faults
from jepsen_like.opening.handles.stage import NODES, Stage
from jepsen_like.scratch import scratch_directory

SCENES = [*moves.SCENES, *refusals.SCENES, *ends.SCENES, *races.SCENES, *worker_faults.SCENES, *node_faults.SCENES]


async def play(logs: Path, defect: str | None, record: scenes.Record) -> None:
    """Play all scenes. The logs of the nodes and the workers stay in the directory `logs`.

    Raises ClusterError or NodeFailed if a process does not serve.
    """
    scenes.announce(SCENES, {}, record)  # A cluster that does not start leaves them due.
    with scratch_directory() as scratch:
        stage = Stage(scratch, logs, defect)
        try:
            await stage.start()
            await scenes.play(SCENES, {}, stage, stage.settle, record)
        finally:
            await stage.close()
            runs.keep_files(scratch, logs, NODES, with_data=False)
