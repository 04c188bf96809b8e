"""Defects in graceful stops and drains, which must save last values and count those that they lose."""

from collections.abc import Callable
from contextlib import closing
from typing import Any

from jepsen_like.sim.patching import Defect, Mutant, attribute, edit, several
from raftstore.host.dispatch import _TimedRelease
from raftstore.host.release_window import ReleaseWindow
from raftstore.host.worker.application import Application
from raftstore.host.worker.held import HeldHandles
from raftstore.node.handles.release import HandleReleases
from raftstore.node.handles.writes import HandleWrites
from raftstore.node.serving.kept_values import KeptValues
from raftstore.node.shutdown import LastReleases, Shutdown
from raftstore.storage import last_values
from raftstore.system.disk import Disk


def _skips_the_save(applies: Callable[[Any], bool]) -> Mutant:
    """Return a mutant that takes a last value for saved whenever `applies` is true of its node."""

    def wrap(original: Any) -> Any:
        async def save_last_value(self: Any, entry: Any, timeout_ms: int) -> None:
            if not applies(self._runtime):
                await original(self, entry, timeout_ms)

        return save_last_value

    return attribute(HandleWrites, "save_last_value", wrap)


def _write_without_a_sync(disk: Disk, path: str, content: bytes) -> None:
    with closing(disk.open(path, create=True)) as file:
        file.pwrite(content, 0)


STOP_MUTANTS: dict[str, Defect] = {
    "stop-skips-the-save": Defect(
        "A stopping node takes each last value for saved, and does not write it.",
        "stops",
        _skips_the_save(lambda runtime: runtime.core.is_stopping),
    ),
    "drain-skips-the-save": Defect(
        "A drained node moves its sessions without their last values.",
        "stops",
        _skips_the_save(lambda runtime: runtime.machine.nodes[runtime.node_id].draining),
    ),
    "stop-skips-the-releases": Defect(
        "A stopping node gives up before it has called `on_release`.",
        "stops",
        edit(Shutdown._give_up_all, "await releases.run()", "False\nreleases.has_given_up = True"),
    ),
    "worker-stop-skips-the-queue": Defect(
        "A stopping worker disconnects while its releases are still running.",
        "stops",
        attribute(HeldHandles, "releasing", lambda _: property(lambda self: 0)),
    ),
    "interrupted-release-is-lost": Defect(
        "An `on_release` whose task the program has canceled does not run again.",
        "stops",
        edit(_TimedRelease._run_despite_interruption, "not task.cancelling() or not self._is_awaited()", "True"),
    ),
    "program-cancels-the-confirmation": Defect(
        "A program that cancels all its tasks also cancels those in which its worker waits for `on_release`.",
        "stops",
        edit(Application.__init__, "is_protected=True", "is_protected=False"),
    ),
    "summary-hides-a-loss": Defect(
        "The summary of a node's stop does not count the last values that were lost.",
        "stops",
        edit(LastReleases.log_summary, "elif losses:", "elif False:"),
    ),
    "kept-values-never-synced": Defect(
        "A stop writes its unsaved last values to the disk, and does not sync them.",
        "stops",
        attribute(last_values, "replace_file", lambda _: _write_without_a_sync),
    ),
    "session-leaves-before-its-kept-value": Defect(
        "A node hands a session over before it has saved the last value from its previous stop.",
        "stops",
        several(
            edit(KeptValues.begin, " if self._session_locks.take_if_free(one.session_id)", ""),
            edit(KeptValues._settle, "self._session_locks.give_back(kept.session_id)", "pass"),
            attribute(KeptValues, "why_refused", lambda _: lambda self, request: None),
        ),
    ),
    "second-stop-abandons-kept-values": Defect(
        "A stop soon after the start does not wait until the last values from the previous stop are saved.",
        "stops",
        edit(KeptValues.wait_before_stop, "core.is_cut_off()", "True"),
    ),
    "outdated-kept-value-is-saved": Defect(
        "A node saves a last value from its disk, although the session has had another handle since.",
        "stops",
        attribute(last_values, "_is_unchanged", lambda _: lambda record, kept: True),
    ),
    "drain-ends-all-handles": Defect(
        "A drain ends each handle without waiting until its callback can start soon.",
        "stops",
        edit(ReleaseWindow._admit, "not self._has_room_for(place)", "place.until_s and not self._has_room_for(place)"),
    ),
    "drain-stops-renewing": Defect(
        "A session is no longer renewed once a drain has ended its handle.",
        "stops",
        edit(
            HandleWrites.may_renew,
            "return is_releasing and",
            'return entry.handle.reason != "MOVED" and is_releasing and',
        ),
    ),
    "hanging-releases-fill-the-window": Defect(
        "A release that hangs keeps its place, so that healthy clients are refused.",
        "stops",
        edit(ReleaseWindow._hanging, "self._is_one_by_one() or self._is_recent(self._slow_s)", "True"),
    ),
    "hand-over-needs-no-room": Defect(
        "A hand-over ends its handle, although its callback cannot finish before the request's deadline.",
        "stops",
        edit(HandleReleases.room_for, "(has_caller and entry.state is not State.LIVE)", "has_caller"),
    ),
    "stop-overlooks-progress": Defect(
        "A stop cancels its callbacks when none has finished for three seconds, although they keep making queries.",
        "stops",
        edit(_TimedRelease._run_step, "self._note_progress()", "pass"),
    ),
}
