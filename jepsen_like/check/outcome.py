"""Formats the result of a check as text."""

import textwrap
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass

from jepsen_like.check.faults import ORDER, InjectedFault
from jepsen_like.check.findings import KINDS
from jepsen_like.check.run import Check
from jepsen_like.check.warnings import warnings_of
from jepsen_like.checkers.verdict import Valid

FAULTS_SHOWN = 5
ERRORS_SHOWN = 3
WIDTH = 100

NO_SECOND_GATEWAY = "no client was seen at more than one gateway"


@dataclass(frozen=True)
class Outcome:
    """A check that has ended. `obstacle` says why there is no verdict, unless something was found before."""

    check: Check
    obstacle: str = ""

    @property
    def valid(self) -> Valid:
        if self.check.findings:
            return False
        return "unknown" if self.obstacle else True

    def text(self, *, verdict_first: bool = False) -> str:
        """Return the verdict, with everything the user needs to act on it."""
        if self.valid is False:
            verdict = self._conviction()
        elif self.valid is True:
            verdict = ["VALID: no client was served twice or after its removal, and in the end each one was served."]
        else:
            verdict = [f"COULD NOT CHECK: {self.in_own_words(self.obstacle)}"]
        summary = [wrapped(line) for line in self.summary()] if self.check.was_served else []
        background = [
            *summary,
            *self._unchecked(),
            *dict.fromkeys(self.check.remarks),
            *self._errors(),
            *self._warnings(),
        ]
        return "\n".join([*verdict, "", *background] if verdict_first else [*background, "", *verdict]).strip()

    def summary(self) -> list[str]:
        """Return what the run covered, and the evidence that it used."""
        check = self.check
        faults = Counter(fault.kind for fault in check.faults.done)
        calls = sum((account.successes for account in check.accounts.values()), Counter[str]())
        return [
            self._about_gate(),
            self._about_witnesses(),
            f"Faults: {', '.join(f'{count} x {kind}' for kind, count in faults.items()) or 'none'}.",
            f"Clients: {len(check.clients)} added, {check.changes} changed, {len(check.removals)} removed. "
            f"Calls that returned: {calls['carry']} x `{self.method('carry')}`, {calls['release']} x `release`.",
        ]

    @property
    def has_compared_gateways(self) -> bool:
        """Whether any client was seen at two gateways, so that an overlap could have shown."""
        accounts = self.check.accounts.values()
        return any(sum(bool(account.sights(client)) for account in accounts) > 1 for client in self.check.clients)

    def _unchecked(self) -> Iterator[str]:
        """Yield each claim of `VALID` that the run had no occasion to refute."""
        if self.valid is not True:
            return
        if not self.has_compared_gateways:
            yield f"Not checked: a client that is served twice, because {NO_SECOND_GATEWAY}."
        if not self.check.removals:
            yield "Not checked: a client that is served after its removal, because none was removed."

    def _about_gate(self) -> str:
        if any(account.is_in_user_space for account in self.check.accounts.values()):
            unseen = "" if self.check.probers else " Without a probe the check assumes that the data path consults it."
            return f"Gate: in user space, so takeover is automatic.{unseen}"
        if any(account.has_gate for account in self.check.accounts.values()):
            return "Gate: a stand-in, so takeover is automatic. Packets count only while its deadline lets them pass."
        unless = ", unless the probe shows that its packets still pass" if self.check.probers else ""
        return (
            "Gate: none. As in production, the clients of a paused or cut-off gateway wait for it. "
            f"After a crash the check orders a failover as an operator would{unless}."
        )

    def _about_witnesses(self) -> str:
        own = "the exit statuses of the hook" if self.check.subject.hook else "`carry`, `release` and `endpoints`"
        if self.check.probers:
            return f"Judged by the probe and by {own}."
        return f"Judged by {own}. Only a probe can show whether packets pass."

    def _errors(self) -> list[str]:
        errors = sum((account.errors for account in self.check.accounts.values()), Counter[tuple[str, str]]())
        alike: dict[tuple[str, str], list[tuple[str, int]]] = {}  # Errors from one line differ only in their clients.
        for (method, text), count in errors.items():
            alike.setdefault((method, text.rpartition("\n")[0]), []).append((text, count))
        shown = [
            f"`{self.method(method)}` failed {sum(count for _, count in found)} x, for example:\n{found[0][0]}"
            for (method, _), found in list(alike.items())[:ERRORS_SHOWN]
        ]
        refusals = {note["what"]: note["text"] for one in self.check.accounts.values() for note in one.refusals}
        return shown + [f"An extra `{method}` call failed:\n{text}" for method, text in refusals.items()]

    def _warnings(self) -> list[str]:
        found = warnings_of(list(self.check.accounts.values()))
        return [f"{wrapped(f'Warning: {one.sentences}')}\n{one.lines}".rstrip() for one in found]

    def method(self, name: str) -> str:
        """Return this method's name in the user's code."""
        return "acquire" if self.check.subject.hook and name == "carry" else name

    def _conviction(self) -> list[str]:
        findings = self.check.findings
        worst = min(findings, key=lambda finding: (KINDS.index(finding.kind), finding.at_ns))
        before = [fault for fault in self.check.faults.done if fault.begin_ns <= worst.at_ns]
        others = Counter(finding.kind for finding in findings if finding.kind != worst.kind)
        return [
            f"CONVICTED: {worst.kind}.",
            f"  At {self.check.seconds(worst.at_ns):.2f} s, {worst.sentence}.",
            wrapped(f"Likely mistake: {self.in_own_words(worst.hint)}", "  "),
            f"  Preceding faults{' (most recent)' if len(before) > FAULTS_SHOWN else ''}:{'' if before else ' none'}",
            *(f"    {self._fault(fault)}" for fault in before[-FAULTS_SHOWN:]),
            *(f"  Also found: {count} x {kind}." for kind, count in others.items()),
        ]

    def in_own_words(self, text: str) -> str:
        """Rewrite a message to use the user's method names."""
        return text.replace("`carry`", f"`{self.method('carry')}`")

    def _fault(self, fault: InjectedFault) -> str:
        end = "" if fault.end_ns is None or fault.kind == ORDER else f", until {self.check.seconds(fault.end_ns):.2f} s"
        return f"{self.check.seconds(fault.begin_ns):.2f} s: {fault.kind} of {fault.node}{end}"


def wrapped(text: str, indent: str = "") -> str:
    return textwrap.fill(text, WIDTH, initial_indent=indent, subsequent_indent=f"{indent}  ", break_on_hyphens=False)
