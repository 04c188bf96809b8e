"""Lists the scenes of `workers`, and plays them on clusters of their own, side by side.

| cluster | its hosts | its scenes |
|---|---|---|
| `workers` | `WorkerHost`, beside `raftstore run` | all that apply to any host, and the faults of workers |
| `embedded` | `SessionHost`, in the process of its node | all that apply to any host |
| `timers` | both kinds, with `release_veto=False` or `on_arrival` | those of `timers.py` and `releases.py` |

The timers last a few seconds, and scenes read them from the cluster's own clock. So they notice a timer that is too
short, one that is too long, and one that never fires.
"""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from jepsen_like import store as runs
from jepsen_like.opening import scenes
from jepsen_like.opening.handles import (
    answers,
    ends,
    moves,
    node_faults,
    races,
    rebinds,
    refusals,
    releases,
    timers,
    worker_faults,
)
from jepsen_like.opening.handles.stage import NODES, Cast, Part, Stage
from jepsen_like.opening.scenes import Scene, Take, Turn
from jepsen_like.rules import handles as rules
from jepsen_like.scratch import scratch_directory

_OF_ALL_HOSTS = [
    *moves.SCENES,
    *rebinds.SCENES,
    *refusals.SCENES,
    *ends.SCENES,
    *answers.SCENES,
    *races.SCENES,
    *node_faults.SCENES,
]
_OF_WORKERS = [*ends.OF_WORKERS, *worker_faults.SCENES, *node_faults.OF_WORKERS]


async def no_exits(stage: Stage, take: Take) -> None:
    """No scene has made a process exit."""
    exits = stage.exits()
    take.judge(rules.NO_EXIT, not exits, "".join(exits[:1]))


def _cast_of_one_kind(name: str, *, is_embedded: bool) -> Cast:
    """Only `third` has `on_notice`, because a grace period would prolong the drains of other scenes."""
    usual = Part(is_embedded)
    return Cast(name, [usual, usual, Part(is_embedded, [*usual.options, "on_notice"])])


def _act(cast: Cast, played: Sequence[Scene[Stage]]) -> tuple[Cast, list[Scene[Stage]]]:
    last = Scene(no_exits, [rules.NO_EXIT], turn=Turn.LAST)
    return cast, [replace(scene, place=cast.name) for scene in (*played, last)]


_ACTS = [
    _act(_cast_of_one_kind("workers", is_embedded=False), [*_OF_ALL_HOSTS, *_OF_WORKERS]),
    _act(_cast_of_one_kind("embedded", is_embedded=True), _OF_ALL_HOSTS),
    _act(timers.CAST, [*timers.SCENES, *releases.SCENES]),
]
SCENES = [scene for _, played in _ACTS for scene in played]


async def play(logs: Path, defect: str | None, record: scenes.Record) -> None:
    """Play all scenes. The logs of each cluster stay in a directory below `logs`.

    Raises ClusterError or a RaftstoreError if a process does not serve.
    """
    scenes.announce(SCENES, {}, record)  # A cluster that does not start leaves them due.
    for cast, _ in _ACTS:
        (logs / cast.name).mkdir()
    await scenes.together(*(_play_on(cast, played, logs / cast.name, defect, record) for cast, played in _ACTS))


async def _play_on(
    cast: Cast, played: Sequence[Scene[Stage]], logs: Path, defect: str | None, record: scenes.Record
) -> None:
    with scratch_directory() as scratch:
        stage = Stage(cast, scratch, logs, defect)
        try:
            await stage.start()
            await scenes.play(played, stage, stage.settle, record)
        finally:
            await stage.close()
            runs.keep_files(scratch, logs, NODES, with_data=False)
