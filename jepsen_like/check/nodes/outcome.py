"""Formats the result of a node check as text, and writes the files from which the report is built."""

import itertools
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from jepsen_like import history, store
from jepsen_like.check.findings import Finding
from jepsen_like.check.nodes.cluster import OUTAGE, WORKER_PAUSE
from jepsen_like.check.nodes.run import NodeCheck
from jepsen_like.check.nodes.story import NON_OWNER, TWO, Story
from jepsen_like.check.outcome import FAULTS_SHOWN, wrapped
from jepsen_like.checkers import dual_owner
from jepsen_like.checkers.verdict import Errors, Valid, Verdict
from jepsen_like.history import Event
from jepsen_like.report.pages import LANES_PAGE, write_report

VALID = "VALID: only owners served their clients, no ended session was served, and after each fault all were served."
BINDINGS_UNCHECKED = "Not checked: two live bindings of one session on one node. That needs --ping-previous."
WORKERS_UNCHECKED = "Not checked: paused workers. The --node command started no other process that could be paused."
STALE_PINGS_UNCHECKED = "Not checked: packets that wait during a pause. No ping was seen at a paused process's socket."
LOGINS_UNCHECKED = "Not checked: whether a new login reuses the keys or the state of an ended session."
LEFT_TO_THE_PROBE = (
    "Not checked: values, unknown outcomes, and packets towards the client, unless the probe watches them and answers "
    "`wrong: TEXT`. A forwarded packet counts only if the probe sees it arrive."
)


@dataclass(frozen=True)
class NodeOutcome:
    """A check that has ended: with a `finding`, with an `obstacle` to any verdict, or with neither."""

    check: NodeCheck
    finding: Finding | None = None
    obstacle: str = ""

    @property
    def valid(self) -> Valid:
        if self.finding is not None:
            return False
        return "unknown" if self.obstacle else True

    def text(self) -> str:
        """Return the verdict, with everything the user needs to act on it."""
        if self.finding is not None:
            verdict = self._conviction(self.finding)
        else:
            verdict = [f"COULD NOT CHECK: {self.obstacle}" if self.obstacle else VALID]
        return "\n".join([*self._summary(), "", *verdict] if self.check.was_served else verdict)

    def _summary(self) -> list[str]:
        check = self.check
        faults = Counter(fault.kind for fault in check.faults.done)
        ended = sum(client.was_ended for client in check.clients)
        pings = sum(len(client.story.pongs) for client in check.clients)
        return [
            f"Faults: {', '.join(f'{count} x {kind}' for kind, count in faults.items()) or 'none'}.",
            f"Clients: {len(check.clients)} added, {ended} ended. {check.attaches} x attached, {pings:,} x served.",
            *self._unchecked(),
        ]

    def _unchecked(self) -> Iterator[str]:
        """Yield what the check could not have found. Most of it matters only to a reader of `VALID`."""
        check = self.check
        if not check.subject.pings_previous:
            yield BINDINGS_UNCHECKED
        if self.valid is not True:
            return
        if not any(fault.kind == WORKER_PAUSE for fault in check.faults.done):
            yield WORKERS_UNCHECKED
        if not check.stale_pings:
            yield STALE_PINGS_UNCHECKED
        if check.subject.allows_new_login:
            yield LOGINS_UNCHECKED
        yield LEFT_TO_THE_PROBE

    def _conviction(self, finding: Finding) -> list[str]:
        seconds = self.check.seconds
        before = [
            f"    {seconds(fault.begin_ns):.2f} s: {fault.kind} of {fault.node}"
            + ("" if fault.end_ns is None else f", until {seconds(fault.end_ns):.2f} s")
            for fault in self.check.faults.done[-FAULTS_SHOWN:]
        ]
        return [
            f"CONVICTED: {finding.kind}.",
            f"  At {seconds(finding.at_ns):.2f} s, {finding.sentence}.",
            wrapped(f"Likely mistake: {finding.hint}", "  "),
            "  Most recent faults:" if before else "  No faults preceded it.",
            *before,
        ]

    # --- files --------------------------------------------------------------------------------------------------------
    def write(self, directory: Path, **parameters: Any) -> Path:
        """Write the history, the verdict, the logs and the pages. Returns the timeline page."""
        nodes = self.check.nodes
        events = sorted(self._events(), key=lambda event: event["time"])
        history.write(directory / "history.jsonl", events)
        test = {"name": self.check.subject.name, "nodes": nodes.node_ids, "lease_ttl_ms": nodes.lease_ms, **parameters}
        store.write_json(directory / "test.json", test)
        verdict = self._verdict()
        results = {"valid": self.valid, "events": len(events), "checkers": {verdict.checker: verdict.as_dict()}}
        store.write_json(directory / "results.json", results)
        (directory / store.OF_A_CHECK).write_text(self.text() + "\n")
        (directory / "final").mkdir(exist_ok=True)
        for node in nodes.node_ids:
            served = [one.name for one in self.check.living if one.story.served and one.story.served.node == node]
            store.write_json(directory / "final" / f"{node}.json", {"served": served})
        logs = [*nodes.node_ids, *(client.name for client in self.check.clients)]
        store.keep_files(nodes.directory, directory, logs, with_data=False)
        write_report(directory, with_plots=False)
        return directory / LANES_PAGE

    def _verdict(self) -> Verdict:
        finding = self.finding
        if finding is None:
            verdict = Errors().verdict("clients", {}, unknown=self.obstacle)
            return replace(verdict, remark=" ".join(self._unchecked()))
        errors = Errors(finding.kind)
        errors.add(finding.kind, f"{finding.sentence} ({self.check.seconds(finding.at_ns):.3f} s). {finding.hint}")
        return errors.verdict(dual_owner.NAME if finding.kind in (TWO, NON_OWNER) else "clients", {})

    def _event(self, at_ns: int, kind: str, process: int | str, f: str, value: Any, **where: str) -> Event:
        event = {"time": at_ns - self.check.began_ns, "type": kind, "process": process, "f": f, "value": value}
        return {**event, "key": None, "node": None, **where}

    def _events(self) -> Iterator[Event]:
        for fault in self.check.faults.done:
            value = {"kind": fault.kind, "nodes": self.check.nodes.node_ids if fault.kind == OUTAGE else [fault.node]}
            for f, at_ns in (("fault", fault.begin_ns), ("heal", fault.end_ns)):
                if at_ns is not None:
                    yield self._event(at_ns, "info", "nemesis", f, value)
        for process, client in enumerate(self.check.clients):
            yield from self._events_of(client.story, process)

    def _events_of(self, story: Story, process: int) -> Iterator[Event]:
        for _, alike in itertools.groupby(story.reads, key=lambda read: read.session.state_version):
            first, *later = alike
            for read in (first, *later[-1:]):  # The reads in between add no information.
                yield self._event(read.asked_ns, "invoke", process, "get", None, key=story.client)
                yield self._event(read.answered_ns, "ok", process, "get", read.session.as_dict(), key=story.client)
        for pong in story.pongs:
            value = {"asked": pong.asked_ns - self.check.began_ns}
            yield self._event(pong.answered_ns, "ok", "dataplane", "packet", value, key=story.client, node=pong.node)
