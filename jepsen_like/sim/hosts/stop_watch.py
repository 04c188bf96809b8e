"""Checks graceful stops and drains against their promise in docs/reference/stops.md.

- If nothing disturbs it, a stop or a drain releases each handle that was live when it began, and saves its last value.
- Whatever happens, the summary of a stop does not report plain success after a last value was lost.
- Where the releases queue for one lock, no client waits for the whole queue, and no renewed session expires.

`World.reached` counts the comparisons, under the names below. Each exemption quotes the manual.
"""

import logging
import re
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from jepsen_like.history import Event
from jepsen_like.sim.cluster.process import Process
from jepsen_like.sim.cluster.world import World
from jepsen_like.sim.hosts.health import HostWatch
from jepsen_like.sim.hosts.program import Server, Watched
from jepsen_like.sim.machine.virtual_time import MS, Life
from raftstore.node.serving.departures import Cause, Phase
from raftstore.ownership.transitions import standing
from raftstore.status import DrainProgress

RELEASES_COMPARED = "release of a stop or drain compared"
VALUES_COMPARED = "last value of a stop or drain compared"
SUMMARIES_COMPARED = "last value compared with a summary"
WAITS_COMPARED = "unserved time in a stop or drain compared"

STOP_LIMIT_MS = 25_000  # the documented default, on the clock of the process that stops
EXTRA_MAX_MS = 3_000  # how long a client may be unserved beyond its own callback
OFFER_MAX_MS = 6_000  # how long an owner may hold a last value for a node that does not take the session
PROBE_MS = 500  # how soon the first callback must end for that
SUCCESS = re.compile(r"is stopping, and released \S+ sessions? in ")


@dataclass
class Departure:
    """One stop or drain. It concerns only the servers that have `on_release`."""

    name: str
    process: Process
    servers: list[Server]
    began: int
    live: list[Watched]  # the handles that were live when it began
    waited_ns: int = 0  # how much of its limit a node's stop had already used for kept values

    def returned_values(self) -> Iterator[tuple[Watched, str]]:
        """Yield each last value that `on_release` has returned in time since it began, with its handle.

        Allowed by `SessionHost.__init__`: "If the callback raises or takes longer than three seconds, the session stays
        here, and `raftstore status` names it."
        """
        for watched in (one for server in self.servers for one in server.watched()):
            for release in watched.releases[-1:]:
                if release["value"] is not None and release["until"] >= self.began and not release["is_late"]:
                    yield watched, release["value"]


class StopWatch:
    """Watches all nodes and workers of a run with hosts. `servers` returns the servers that are alive."""

    def __init__(self, world: World, nodes: HostWatch, servers: Callable[[], Sequence[Server]]) -> None:
        self._world = world
        self._nodes = nodes
        self._servers = servers
        self._successes: set[Life] = set()  # the processes whose summary has reported plain success
        nodes.on_started.append(self._started)

    def _started(self, process: Process) -> None:
        node: Any = process.node
        runtime = node._runtime
        runtime.shutdown._give_up_all = partial(self._stop_node, process, runtime.shutdown._give_up_all)
        runtime.drain.run = partial(self._drain, process, runtime.drain.run)

    # --- summaries -------------------------------------------------------------------------------------------
    def read(self, life: Life, line: logging.LogRecord) -> None:
        """Read a line of that process's log."""
        if line.levelno == logging.INFO and SUCCESS.search(line.getMessage()):
            self._successes.add(life)

    # --- the three occasions ---------------------------------------------------------------------------------
    async def _stop_node(self, process: Process, give_up_all: Callable[[], Awaitable[bool]]) -> bool:
        stop = self._begin(f"the stop of {process.name}", process, self._servers_at(process))
        node: Any = process.node
        stop.waited_ns = node._runtime.shutdown.waited_ns
        has_released = await give_up_all()
        if self._is_undisturbed(stop) and not self._has_reached_limit(stop):
            self._check_releases(stop)
            self._check_values(stop)
        if process.life in self._successes:
            for watched, value in stop.returned_values():
                # A value that a worker could not deliver belongs in that worker's summary.
                # Allowed by `SessionHost.__init__`: "The process crashes, or a worker loses its connection to the
                # node."
                if watched.connection is process or self._has_reached_node(value):
                    self._check_summary(stop, value, is_lost=self._is_lost(stop, watched, value))
        return has_released

    async def _drain(
        self, process: Process, run: Callable[..., Awaitable[DrainProgress]], *arguments: Any, **options: Any
    ) -> DrainProgress:
        drain = self._begin(f"the drain of {process.name}", process, self._servers_at(process))
        progress = await run(*arguments, **options)
        if self._is_undisturbed(drain):
            drain.live = _due_after_drain(drain.live, progress)
            self._check_releases(drain)
            self._check_values_of_drain(drain, progress)
            self._check_renewals(drain)
        return progress

    def _check_values_of_drain(self, drain: Departure, progress: DrainProgress) -> None:
        """Judge each last value now, unless the drain has given up on a session that another node is taking.

        Allowed by `Node.undrain`: "A drain in progress is stopped first, and counts the remaining sessions as failed."
        Allowed by docs/reference/hosts.md, "While a session is released": "Until the session is taken or kept, that
        value is not on disk, so it is lost if the call fails and the owner crashes."
        """
        with_values = [one for one in drain.live if one.releases]
        departures = drain.process.runtime.departures if with_values and progress["failed"] else ()
        begun = {one.session_id for one in departures if one.cause is Cause.HAND_OVER and one.phase > Phase.QUEUED}
        open_ones = [one for one in with_values if one.handle.session_id in begun]
        self._check_values(replace(drain, live=[one for one in with_values if one not in open_ones]))
        if open_ones:
            due_ns = OFFER_MAX_MS * MS + self._nodes.timeout_ns
            self._world.later(due_ns, self._check_values_later, replace(drain, live=open_ones))

    async def stop_worker(self, worker: Server, stop_host: Callable[[], Awaitable[None]]) -> None:
        """Stop a worker's host, and check the outcome. Its node saves the values, so it gets time for that."""
        stop = self._begin(f"the stop of {worker.name}", worker.process, [worker])
        await stop_host()
        if self._is_undisturbed(stop) and not self._has_reached_limit(stop):
            self._check_releases(stop)
            self._world.later(self._nodes.timeout_ns, self._check_values_later, stop)
        if worker.life in self._successes:
            for _, value in stop.returned_values():
                self._check_summary(stop, value, is_lost=not self._has_reached_node(value))

    def _servers_at(self, process: Process) -> list[Server]:
        return [server for server in self._servers() if server.process is process]

    def _begin(self, name: str, process: Process, servers: Sequence[Server]) -> Departure:
        releasing = [server for server in servers if server.options.has_on_release]
        live = [watched for server in releasing for watched in server.watched() if watched.is_live]
        return Departure(name, process, releasing, self._world.scheduler.now, live)

    # --- when the promise applies ----------------------------------------------------------------------------
    def _is_undisturbed(self, departure: Departure) -> bool:
        """Whether the node has had a majority and its lease, and no server has had a fault or a callback that hangs.

        Allowed by docs/reference/stops.md, "Stops and drains": "While a majority lives and the program's callbacks keep
        finishing, a graceful stop or a drain goes on saving last values until its overall limit."
        Allowed by `SessionHost.__init__`: "The process crashes, or a worker loses its connection to the node."
        """
        since = departure.began - self._nodes.deadline_max_ns  # A worker may notice an earlier fault only now.
        has_majority = self._nodes.has_had_majority_since(departure.process, since)
        return has_majority and all(server.is_untroubled_since(since) for server in departure.servers)

    def _has_reached_limit(self, stop: Departure) -> bool:
        """Whether the stop has used up its time, on a clock that may be fast.

        Allowed by docs/reference/stops.md, "Stops and drains": "The limit of a stop is 25 s unless you pass
        `release_timeout_ms`."
        """
        took_ms = (self._world.scheduler.now - stop.began + stop.waited_ns) / MS
        return took_ms * (1 + self._world.plan.drift_ppm / 1e6) >= STOP_LIMIT_MS

    # --- comparisons -----------------------------------------------------------------------------------------
    def _check_releases(self, departure: Departure) -> None:
        """Check that `on_release` was called for each handle, and was allowed to finish."""
        for watched in departure.live:
            self._world.reached[RELEASES_COMPARED] += 1
            if not watched.has_raised and not any(release["outcome"] == "ok" for release in watched.releases):
                how = "was cut short" if watched.releases else "was never called"
                self._report(departure, f"did not release {watched.name}: on_release {how}")
            else:
                self._check_wait(departure, watched)

    def _check_wait(self, departure: Departure, watched: Watched) -> None:
        """Check the time from a handle's end to that of its callback, if the plan says how long its own work takes.

        Allowed by docs/reference/stops.md, "Many releases at once": "If the first four take longer than half a second,
        the host takes them for independent."
        """
        host = self._world.plan.host
        assert host is not None
        own_ms = host.release_lock_ms * host.release_queries
        if not 0 < own_ms <= PROBE_MS / host.release_queries or not watched.releases:
            return
        self._world.reached[WAITS_COMPARED] += 1
        turns = self._events("handle_turned", watched.handle.session_id)
        ended = max(one["time"] for one in turns if one["value"]["handle"] == watched.name)
        unserved_ms = (watched.releases[-1]["until"] - ended) / MS
        if unserved_ms > own_ms + EXTRA_MAX_MS:
            self._report(departure, f"left {watched.name} unserved for {unserved_ms:.0f} ms")

    def _check_renewals(self, drain: Departure) -> None:
        """Check that no session has expired after the drain has ended its handle. Other plans may shorten a TTL."""
        host = self._world.plan.host
        assert host is not None
        for watched in drain.live if host.release_lock_ms and host.keep_alive else ():
            session_id = watched.handle.session_id
            transitions = (one["value"] for one in self._events("transition", session_id))
            has_moved = any((one["event"], one["reason"]) == ("Frozen", "DRAIN") for one in transitions)
            if watched.handle.reason == "MOVED" and not has_moved and _has_expired(drain.process, session_id):
                self._report(drain, f"let {session_id} expire during its release")

    def _check_values_later(self, stop: Departure) -> None:
        if self._nodes.is_good_since(stop.process, stop.began):
            self._check_values(stop)

    def _check_values(self, departure: Departure) -> None:
        for watched in departure.live:
            value = watched.releases[-1]["value"] if watched.releases else None
            if value is not None:
                self._world.reached[VALUES_COMPARED] += 1
                if self._is_lost(departure, watched, value):
                    self._report(departure, f"lost the last value {value} of {watched.handle.session_id}")

    def _check_summary(self, stop: Departure, value: str, *, is_lost: bool) -> None:
        self._world.reached[SUMMARIES_COMPARED] += 1
        if is_lost:
            self._report(stop, f"reported success, although {value} was not saved")

    def _report(self, departure: Departure, problem: str) -> None:
        self._world.violation("stops", f"{departure.name} {problem}")

    # --- what has become of a value --------------------------------------------------------------------------
    def _events(self, f: str, key: str | None = None) -> list[Event]:
        return [event for event in self._world.history if event["f"] == f and event["key"] == key]

    def _has_reached_node(self, value: str) -> bool:
        return any(answer["value"]["value"] == value for answer in self._events("host_answer"))

    def _is_lost(self, departure: Departure, watched: Watched, value: str) -> bool:
        """Whether the value is not in the cluster, although nothing else has changed its session.

        Allowed by `SessionHost.__init__`: "The session's life, owner, binding or value changes first, for example by a
        takeover after a lost lease."
        """
        session_id = watched.handle.session_id
        [opened] = (one for one in self._events("handle_opened", session_id) if one["value"]["handle"] == watched.name)
        transitions = (one["value"] for one in self._events("transition", session_id))
        of_cluster = (one for one in transitions if one["cluster"] == opened["value"]["cluster"])
        later = [one for one in of_cluster if one["state_version"] > opened["value"]["state_version"]]
        if any(one.get("value") == value for one in later) or self._has_rotted(departure.process, session_id):
            return False
        saved = {save["value"]["value"] for save in self._events("host_save", session_id)}
        for transition in later:
            if (transition["event"], transition["reason"]) == ("Frozen", "DRAIN"):
                return True
            if transition["event"] not in ("Renewed", "Rebound", "Detached") and not _is_save(transition, saved):
                return False
        return not _has_expired(departure.process, session_id)

    def _has_rotted(self, process: Process, session_id: str) -> bool:
        """Whether the node's copy of the session is corrupted. An empty disk ends that.

        Allowed by docs/concepts/never-two.md, "Assumptions": "Memory is not corrupted, or the next comparison detects
        it."
        """
        faults = (event["value"] for event in self._events("fault"))
        place = f"{session_id} at {process.node_id}"
        is_hit = any(fault["kind"] == "rot" and fault["detail"] == place for fault in faults)
        return is_hit and process.machine.disk.is_wrong


def _due_after_drain(handles: Sequence[Watched], progress: DrainProgress) -> list[Watched]:
    """Return the handles whose release must be over. One that has ended for another reason may still be releasing.

    A drain that is undone, or runs out of targets, leaves handles live and counts them.

    Allowed by `Node.drain`: "Returns how many moved and failed."
    """
    live = [one for one in handles if one.is_live]
    released = [one for one in handles if not one.is_live and one.releases and one.releases[-1]["outcome"] is not None]
    return released if len(live) <= progress["failed"] else released + live


def _is_save(transition: dict[str, Any], saved: set[str]) -> bool:
    return transition["event"] == "ValueChanged" and transition.get("value") in saved


def _has_expired(process: Process, session_id: str) -> bool:
    """Whether the session's life is over at this node, whether or not the sweep has ended it."""
    machine = process.core.replica.machine
    record = machine.sessions.get(session_id)
    return record is None or standing(machine, record, process.core.cluster_clock.now_ms()) is not None
