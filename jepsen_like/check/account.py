"""When one gateway provably served each client, according to its journal and the probe.

**Why there are no false positives, however busy the machine is.** A response from `endpoints` or the probe was true at
some unknown moment between the request and the response, so a single response proves only such a moment. Two
consecutive responses that name a client prove the interval from the first response to the second request. The client
cannot have left and returned in between unless `carry` was called or the process restarted, and either one starts a new
span. No call is missed, because a call is journaled before it starts and the journal is read after the probe responds.

Without a probe, `carry` is a witness too: a client is served from its return until `release` is called, until the
process was last seen alive, or until `endpoints` drops the client after it has listed it.

A span counts only while the gate's stand-in was provably open. A slow machine shortens the spans, so it can hide a bug
but never invent one.

A user-space gate is real, so every positive probe counts there, even while that gate is closed. The same applies when
there is a probe and the gate was never attached, because the data path may call `owns()` instead. Such a data path can
block a client and still list it. The other witnesses therefore count only while the gate is open, and the probe starts
a new span whenever the gate opens.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

from jepsen_like.check.journal import Note
from jepsen_like.checkers.dual_owner import Sighting

CARRY = "`carry`"
ENDPOINTS = "`endpoints`"
PROBE = "the probe"
NEVER_NS = 1 << 63


class ClientStep(Enum):
    """What has happened to a client at one gateway."""

    CARRY_CALLED = auto()
    CARRIED = auto()
    LISTED = auto()
    OMITTED = auto()  # by `endpoints`, although it was carried and not released
    RESTARTED = auto()
    RELEASE_CALLED = auto()
    RELEASED = auto()
    LINGERED = auto()  # It was seen after its release had returned.


@dataclass
class Span:
    """Consecutive responses that show a client as served."""

    witness: str
    first_asked: int
    first_answered: int
    last_asked: int


class Lingering(NamedTuple):
    """A witness saw a client after `release` returned and before `carry` was called again."""

    client: str
    witness: str
    released_ns: int
    asked_ns: int


class ThrownOut(NamedTuple):
    """`endpoints` dropped a client while another one was being released."""

    client: str
    released: str


class Omission(NamedTuple):
    """Two successive lists of a hook, between these times, lacked a client that it had acquired."""

    client: str
    begin_ns: int
    end_ns: int


class Account:
    """Everything that is known about the data path of one gateway."""

    def __init__(self, node: str, *, has_probe: bool) -> None:
        self.node = node
        self.has_probe = has_probe
        self.has_gate = False
        self.is_in_user_space = False  # whether its gate is a UserSpaceGate
        self.prefix: str | None = None  # None until a process has created its gateway
        self.attached_ns = NEVER_NS
        self.tick: Note = {"at": 0, "has_lease": False, "why_not": "it has not started"}
        self.steps: dict[str, list[tuple[int, ClientStep]]] = {}
        self.owned_ns: dict[tuple[str, int], int] = {}  # when the node last owned a client under an epoch
        self.lingerings: list[Lingering] = []
        self.returns: set[Lingering] = set()  # those in which the witness first saw the client gone after its release
        self.thrown_out: list[ThrownOut] = []
        self.refusals: list[Note] = []  # of extra calls
        self.repeated: set[tuple[str, int]] = set()  # the clients whose `carry` was repeated, and when
        self.entry_sums: dict[str, str | None] = {}  # checksum of the entry that each client was last carried with
        self.blocked: Counter[str] = Counter()  # how often each place in the user's code has blocked the loop
        self.calls: dict[tuple[str, str | None], int] = {}  # calls in flight, and their start times
        self.finished: list[tuple[int, Note]] = []  # the start time and final note of each finished call
        self.successes: Counter[str] = Counter()  # by method
        self.errors: Counter[tuple[str, str]] = Counter()  # by method and traceback
        self._probed_ns: dict[str, int] = {}  # when each client was last probed
        self._listed_ns = 0  # when the last successful `endpoints` call started
        self._open: list[list[int]] = []  # the intervals in which the gate was open
        self._spans: dict[str, list[Span]] = {}
        self._running: dict[tuple[str, str], Span] = {}  # by client and witness, if the last answer was yes
        self._began_ns = 0  # when the current process created its gateway
        self._carry_called_ns: dict[str, int] = {}
        self._carried_ns: dict[str, int] = {}  # the clients that were carried, and not released since
        self._released_ns: dict[str, int] = {}  # the clients that were released, and not carried since
        # by client and witness, if it has not seen the client at some point since the last release
        self._gone: set[tuple[str, str]] = set()
        self._last_release = (0, "")  # when the last `release` call ended, and its client
        self._excused: set[str] = set()
        self._hook_listed_ns = 0  # when a hook's last successful `list` was requested
        self._omissions: list[Omission] = []
        self._unlisted_ns: dict[str, int] = {}  # the clients that a hook's last list lacked, and when it was requested

    # --- what comes in ------------------------------------------------------------------------------------------------
    def take(self, note: Note) -> None:
        """Process the next journal note."""
        match note["f"]:
            case "start":
                self._start(note)
            case "attach":
                self.attached_ns = min(self.attached_ns, note["at"])
            case "gate":
                self._move_deadline(note["at"], note["until"])
            case "call":
                self._call(note)
            case "done" | "error":
                self._end_call(note)
            case "refused":
                self.refusals.append(note)
            case "blocked":
                self.blocked[note["text"]] += 1
            case "listed":
                self._listed(set(note["clients"]), note["asked"], note["at"])
            case "connections":
                self._hook_listed(set(note["clients"]), note["asked"], note["at"])
            case "tick":
                self.tick = note
                self.owned_ns |= dict.fromkeys(note["owns"].items(), note["at"])
                self._extend_claims(note["at"])

    def probed(self, client: str, passes: bool, asked_ns: int, answered_ns: int) -> None:
        """Process a probe result. All earlier journal notes must have been processed."""
        self._probed_ns[client] = asked_ns
        if passes:
            self._see(client, PROBE, asked_ns, answered_ns)
        else:
            self._running.pop((client, PROBE), None)
            self._miss(client, PROBE, asked_ns)

    def excuse(self) -> None:
        """Record that an operator stopped this VPN. A check cannot really do that, so leftovers are ignored."""
        self._excused = set(self.steps)

    def _start(self, note: Note) -> None:
        self.has_gate = note["gate"]
        self.is_in_user_space = note.get("in_user_space", False)
        self.prefix = note["prefix"]
        self._began_ns = note["at"]
        self.calls.clear()
        self._running = {key: span for key, span in self._running.items() if span.witness == PROBE}
        self._released_ns.clear()  # `prepare` may bring back old clients, if `endpoints` lists them.
        for client in self._carried_ns:
            self._step(client, note["at"], ClientStep.RESTARTED)
        if self.is_in_user_space:
            self._move_deadline(note["at"], 0)  # That gate died with the previous process.

    def _move_deadline(self, at_ns: int, until_ns: int) -> None:
        if self._open and at_ns <= self._open[-1][1]:
            self._open[-1][1] = max(at_ns, until_ns)
        elif at_ns < until_ns:
            self._open.append([at_ns, until_ns])

    def _call(self, note: Note) -> None:
        at_ns = note["at"]
        self.calls[note["what"], note["client"]] = at_ns
        for client in self._clients_of(note):
            self._running.pop((client, CARRY), None)
            self._carried_ns.pop(client, None)
            self._gone -= {(client, PROBE), (client, ENDPOINTS)}
            if note["what"] == "carry":
                self._carry_called_ns[client] = at_ns
                if note.get("is_extra"):
                    self.repeated.add((client, at_ns))
                self._released_ns.pop(client, None)
                self._excused.discard(client)
            self._step(client, at_ns, ClientStep.CARRY_CALLED if note["what"] == "carry" else ClientStep.RELEASE_CALLED)

    def _end_call(self, note: Note) -> None:
        what = note["what"]
        at_ns = note["at"]
        called_ns = self.calls.pop((what, note["client"]), None)
        if called_ns is not None:
            self.finished.append((called_ns, note))
        if what == "release":
            self._last_release = at_ns, note["client"]
        is_counted = not note.get("is_extra")  # An extra call says nothing about those that the library needs.
        if note["f"] == "error":
            if note["text"] and is_counted:
                self.errors[what, note["text"]] += 1
            return
        self.successes[what] += is_counted
        for client in self._clients_of(note):
            if what == "carry":
                self.entry_sums[client] = note.get("entry_sum")
                self._carried_ns[client] = at_ns
                self._step(client, at_ns, ClientStep.CARRIED)
                if not self.has_probe:
                    self._begin_span(client, Span(CARRY, at_ns, at_ns, at_ns))
            elif ("carry", client) not in self.calls and client not in self._carried_ns:  # A reset can overlap.
                self._released_ns.setdefault(client, at_ns)
                self._step(client, at_ns, ClientStep.RELEASED)

    def _clients_of(self, note: Note) -> list[str]:
        """Return the clients whose state a call changes. The release of an absent one changes nothing."""
        if note["what"] == "release" and note.get("is_extra"):
            return []
        return list(self.steps) if note["what"] == "reset" else [note["client"]]

    def _listed(self, clients: set[str], asked_ns: int, answered_ns: int) -> None:
        self.successes["endpoints"] += 1
        released = self._released_since(self._listed_ns)
        self._listed_ns = max(self._listed_ns, asked_ns)
        self._excused &= clients
        for client, carried_ns in self._carried_ns.items():
            if asked_ns < carried_ns:
                continue
            if client not in clients and self.steps[client][-1][1] is ClientStep.LISTED:
                self._running.pop((client, CARRY), None)  # A data path may lose a client, provided it reports that.
                if released is not None:
                    self.thrown_out.append(ThrownOut(client, released))
            self._step(client, asked_ns, ClientStep.LISTED if client in clients else ClientStep.OMITTED)
        self._extend_claims(asked_ns)
        for client, witness in list(self._running):
            if witness == ENDPOINTS and client not in clients:
                del self._running[client, witness]
        # Allowed by docs/concepts/never-two.md, "Assumptions": "Operators meet the conditions that no program can
        # check: before a takeover from a gateway without a gate, and before a restore."
        for client in clients - self._excused:
            self._see(client, ENDPOINTS, asked_ns, answered_ns)
        for client in self._released_ns.keys() - clients:
            self._miss(client, ENDPOINTS, asked_ns)

    def _hook_listed(self, clients: set[str], asked_ns: int, answered_ns: int) -> None:
        self.successes["list"] += 1
        self._hook_listed_ns = asked_ns
        missing = self._carried_ns.keys() - clients
        for client in missing & self._unlisted_ns.keys():
            self._omissions.append(Omission(client, self._unlisted_ns[client], answered_ns))
        self._unlisted_ns = dict.fromkeys(missing, asked_ns)

    def _released_since(self, since_ns: int) -> str | None:
        """Return a client whose release was in flight at some moment after this time."""
        ended_ns, last = self._last_release
        under_way = (client for what, client in self.calls if what == "release")
        return last if ended_ns > since_ns else next(under_way, None)

    def _miss(self, client: str, witness: str, asked_ns: int) -> None:
        if self._released_ns.get(client, NEVER_NS) < asked_ns:
            self._gone.add((client, witness))

    def _extend_claims(self, until_ns: int) -> None:
        for span in self._running.values():
            if span.witness == CARRY:
                span.last_asked = max(span.last_asked, until_ns)

    def _see(self, client: str, witness: str, asked_ns: int, answered_ns: int) -> None:
        span = self._running.get((client, witness))
        may_have_come_ns = max(self._began_ns, self._carry_called_ns.get(client, 0))
        if self._stops_by_itself and self._open:
            may_have_come_ns = max(may_have_come_ns, self._open[-1][0])
        if span is not None and may_have_come_ns < span.last_asked:
            span.last_asked = asked_ns
        else:
            self._begin_span(client, Span(witness, asked_ns, answered_ns, asked_ns))
        released_ns = self._released_ns.get(client, NEVER_NS)
        if released_ns < asked_ns:
            del self._released_ns[client]
            self.lingerings.append(Lingering(client, witness, released_ns, asked_ns))
            if (client, witness) in self._gone:
                self.returns.add(self.lingerings[-1])
            self._step(client, asked_ns, ClientStep.LINGERED)

    def _begin_span(self, client: str, span: Span) -> None:
        self._running[client, span.witness] = span
        self._spans.setdefault(client, []).append(span)

    def _step(self, client: str, at_ns: int, step: ClientStep) -> None:
        steps = self.steps.setdefault(client, [])
        if not steps or steps[-1][1] is not step:
            steps.append((at_ns, step))

    # --- what it proves -----------------------------------------------------------------------------------------------
    @property
    def is_gated(self) -> bool:
        """Whether a gate is attached in front of the data path."""
        return self.attached_ns != NEVER_NS

    @property
    def _stops_by_itself(self) -> bool:
        """Whether the data path may stop the packets of clients that it lists."""
        return self.is_in_user_space or (self.has_probe and self.has_gate and not self.is_gated)

    def serves(self, client: str, since_ns: int, *, trusts_carry: bool = True) -> bool:
        """Return whether the best witness, polled after this time, shows the client as served.

        A client that has stayed in the data path during a restart is not carried again, so `endpoints` counts too.
        """
        if self.has_probe:
            return self._says_yes(client, PROBE, since_ns)
        is_carried = trusts_carry and self._says_yes(client, CARRY, since_ns)
        return is_carried or self._says_yes(client, ENDPOINTS, since_ns)

    def may_serve(self, client: str, since_ns: int) -> bool:
        """Return whether any witness polled after this time shows the client as served."""
        return any(self._says_yes(client, witness, since_ns) for witness in (PROBE, CARRY, ENDPOINTS))

    def holds(self, client: str, since_ns: int) -> bool:
        """Return whether a process that held its lease after this time has admitted the client or is admitting it."""
        is_in = self._carried_ns.get(client, 0) > self._began_ns or ("carry", client) in self.calls
        return is_in and self.tick["has_lease"] and self.tick["at"] > since_ns

    def proven_omissions(self) -> Iterator[Omission]:
        """Yield the omissions during all of which a witness shows the client in the VPN."""
        for omission in self._omissions:
            spans = self._spans.get(omission.client, ())
            if any(span.first_answered <= omission.begin_ns and omission.end_ns <= span.last_asked for span in spans):
                yield omission

    def was_probed(self, clients: Iterable[str], since_ns: int) -> bool:
        """Return whether the probe, if there is one, was asked about all these clients after this time."""
        return not self.has_probe or all(self._probed_ns.get(client, 0) > since_ns for client in clients)

    def was_shut(self, at_ns: int) -> bool:
        """Return whether the gate was not known to be open at this time."""
        return not any(opened_ns <= at_ns < shut_ns for opened_ns, shut_ns in self._open)

    def has_hook_listed(self, clients: Iterable[str], since_ns: int) -> bool:
        """Return False until a list from after this time has all of these clients that the hook has acquired."""
        return self._hook_listed_ns > since_ns and self._unlisted_ns.keys().isdisjoint(clients)

    def was_listed(self, since_ns: int) -> bool:
        """Return whether an `endpoints` call that started after this time has returned."""
        return self._listed_ns > since_ns

    def _says_yes(self, client: str, witness: str, since_ns: int) -> bool:
        span = self._running.get((client, witness))
        if span is None or span.last_asked < since_ns:
            return False
        return any(self._while_valid(witness, span.last_asked, span.last_asked + 1))

    def sights(self, client: str) -> list[Sighting]:
        """Return the intervals and moments in which the client's packets provably passed through this gateway."""
        spans = self._spans.get(client, ())
        certain = [part for s in spans for part in self._while_valid(s.witness, s.first_answered, s.last_asked)]
        found = [Sighting(*part, self.node, None, True, 0) for part in _joined(certain)]
        for span in spans:
            moment = span.first_asked, span.first_answered
            if span.last_asked <= span.first_answered and moment in self._while_valid(span.witness, *moment):
                found.append(Sighting(*moment, self.node, None, False, 0))
        return found

    def _while_valid(self, witness: str, begin_ns: int, end_ns: int) -> Iterator[tuple[int, int]]:
        """Yield the parts of an interval in which a positive result from this witness means that packets pass."""
        if not self._stops_by_itself:
            valid = [[0, self.attached_ns], *self._open]
        else:
            valid = [[0, NEVER_NS]] if witness == PROBE else self._open
        for opened_ns, shut_ns in valid:
            if max(begin_ns, opened_ns) < min(end_ns, shut_ns):
                yield max(begin_ns, opened_ns), min(end_ns, shut_ns)

    def story(self, client: str, at_ns: int) -> list[tuple[int, ClientStep]]:
        """Return the steps of a client from the last `carry` call before this time up to the next one."""
        found: list[tuple[int, ClientStep]] = []
        for step_ns, step in self.steps.get(client, ()):
            if step is ClientStep.CARRY_CALLED:
                if step_ns > at_ns:
                    break
                found = []
            found.append((step_ns, step))
        return found


def _joined(intervals: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
    found: list[tuple[int, int]] = []
    for begin, end in sorted(intervals):
        if found and begin <= found[-1][1]:
            found[-1] = found[-1][0], max(end, found[-1][1])
        else:
            found.append((begin, end))
    return found
