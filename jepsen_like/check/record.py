"""Writes the files of a check in the same format as other runs, so that the same report can show it."""

import itertools
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from jepsen_like import history, store
from jepsen_like.check.findings import KINDS, TWO, Finding
from jepsen_like.check.gateways import NODES
from jepsen_like.check.outcome import NO_SECOND_GATEWAY, Outcome
from jepsen_like.check.run import Check
from jepsen_like.checkers import dual_owner
from jepsen_like.checkers.verdict import Errors, Verdict
from jepsen_like.history import Event
from jepsen_like.report.pages import LANES_PAGE, write_report


def write(outcome: Outcome, directory: Path, **parameters: Any) -> Path:
    """Write the history, the verdict, the logs and the pages. Returns the timeline page."""
    check = outcome.check
    events = [*_faults(check), *_ops(check), *_sights(check), *_findings(outcome)]
    events.sort(key=lambda event: event["time"])
    history.write(directory / "history.jsonl", events)
    test = {"name": check.subject.name, "nodes": NODES, "lease_ttl_ms": check.subject.lease_ms, **parameters}
    store.write_json(directory / "test.json", test)
    verdicts = {verdict.checker: verdict.as_dict() for verdict in _verdicts(outcome)}
    store.write_json(directory / "results.json", {"valid": outcome.valid, "events": len(events), "checkers": verdicts})
    (directory / store.OF_A_CHECK).write_text(outcome.text() + "\n")
    (directory / "final").mkdir(exist_ok=True)
    for node, account in check.accounts.items():
        served = [client for client in check.clients if account.serves(client, account.tick["at"] - 10**9)]
        store.write_json(directory / "final" / f"{node}.json", {"served": served, "why_not": account.tick["why_not"]})
    store.keep_files(check.gateways.directory, directory, NODES, with_data=False)
    write_report(directory, with_plots=False)
    return directory / LANES_PAGE


def _event(check: Check, at_ns: int, kind: str, process: int | str, f: str, **fields: Any) -> Event:
    empty = {"key": None, "node": None, "value": None}
    return {"time": at_ns - check.began_ns, "type": kind, "process": process, "f": f, **empty, **fields}


def _faults(check: Check) -> Iterator[Event]:
    for fault in check.faults.done:
        value = {"kind": fault.kind, "nodes": [fault.node]}
        yield _event(check, fault.begin_ns, "info", "nemesis", "fault", value=value)
        if fault.end_ns is not None:
            yield _event(check, fault.end_ns, "info", "nemesis", "heal", value=value)


def _ops(check: Check) -> Iterator[Event]:
    """Yield the calls into the data paths and the removals as ops. Ops with a session put its owner on the timeline."""
    processes = itertools.count()

    def op(f: str, called_ns: int, ended_ns: int, kind: str, value: Any, **where: Any) -> Iterator[Event]:
        process = next(processes)
        yield _event(check, called_ns, "invoke", process, f, **where)
        yield _event(check, ended_ns, kind, process, f, value=value, **where)

    for node, account in check.accounts.items():
        carried: dict[tuple[str, int], Any] = {}
        for called_ns, note in account.finished:
            kind = "ok" if note["f"] == "done" else "fail"
            value = note["session"] if kind == "ok" else {"reason": note["text"].rpartition("\n")[2] or "cancelled"}
            yield from op(note["what"], called_ns, note["at"], kind, value, key=note["client"], node=node)
            if note.get("session"):
                carried[note["client"], note["session"]["epoch"]] = value
        for (client, epoch), session in carried.items():
            if owned_ns := account.owned_ns.get((client, epoch)):
                yield from op("get-local", owned_ns, owned_ns, "ok", session, key=client, node=node)
    for removal in check.removals:
        if removal.is_done:
            yield from op("remove", removal.asked_ns, removal.done_ns, "ok", None, key=removal.client)


def _sights(check: Check) -> Iterator[Event]:
    for node, account in check.accounts.items():
        for client in check.clients:
            for sight in account.sights(client):
                begin = sight.begin - check.began_ns
                value = {"from": begin, "to": sight.end - check.began_ns} if sight.is_exact else {"asked": begin}
                yield _event(check, sight.end, "ok", "dataplane", "packet", key=client, node=node, value=value)


def _findings(outcome: Outcome) -> Iterator[Event]:
    for finding in outcome.check.findings:
        value = {"detail": _said(outcome, finding)}
        yield _event(outcome.check, finding.at_ns, "info", "check", "violation", key=finding.client, value=value)


def _said(outcome: Outcome, finding: Finding) -> str:
    return f"{finding.sentence} ({outcome.check.seconds(finding.at_ns):.3f} s). {outcome.in_own_words(finding.hint)}"


def _verdicts(outcome: Outcome) -> Iterator[Verdict]:
    for checker, kinds in {dual_owner.NAME: [TWO], "clients": [kind for kind in KINDS if kind != TWO]}.items():
        errors = Errors(*kinds)
        for finding in outcome.check.findings:
            if finding.kind in kinds:
                errors.add(finding.kind, _said(outcome, finding))
        yield errors.verdict(checker, {}, unknown=outcome.obstacle, not_checked=_why_not_checked(outcome, checker))


def _why_not_checked(outcome: Outcome, checker: str) -> str:
    if outcome.valid is False:
        return "the check stopped at its first finding"
    if checker == dual_owner.NAME and not outcome.has_compared_gateways:
        return NO_SECOND_GATEWAY
    return ""
