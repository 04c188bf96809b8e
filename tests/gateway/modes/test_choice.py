"""Holder selection, tested against every small combination of faults and against related edge cases.

Time advances in whole seconds. Gateway "a" holds the address initially. A plain server is "a" alone, with the same
faults.
"""

from dataclasses import dataclass, field
from itertools import pairwise, product
from typing import NamedTuple

import pytest

from raftstore.gateway.checks import Fault
from raftstore.gateway.health import Trouble
from raftstore.gateway.modes import choice
from raftstore.gateway.modes.choice import Memory, MoveBackoff, Situation, choose
from raftstore.node.gateway_api import Fitness
from raftstore.protocol.ops import ID_CHARS_MAX, SESSION_VALUE_BYTES_MAX

FAULT_AT, PAUSE_AT, END = 10, 40, 300
NOTICED_S = 8  # by a check, a probe, or the counters
SILENT_S = range(20, 60)  # A silent client counts as asking for this long after it was last served.
LOST_MAX_S = 60


class Defect(NamedTuple):
    """A fault of one gateway, and what reveals it."""

    hears: bool = True
    forwards: bool = True
    shown_by: str = "nothing"  # or "own", "way-in" or "dispute"

    @property
    def serves(self):
        return self.hears and self.forwards


SOUND = Defect()
DEFECTS = [
    *(Defect(hears=False, shown_by=shown_by) for shown_by in ("nothing", "own", "way-in", "dispute")),
    *(Defect(forwards=False, shown_by=shown_by) for shown_by in ("nothing", "own", "dispute")),
    *(Defect(shown_by=shown_by) for shown_by in ("own", "way-in", "dispute")),  # false alarms
]
CLIENTS = {
    "several": lambda now: 5,
    "one": lambda now: 1,
    "one comes late": lambda now: int(now >= 120),
    "one leaves and returns": lambda now: int(not 30 <= now < 150),
    "idle": lambda now: 0,
}


@dataclass
class Run:
    """A cluster whose holder follows `choose`, and hands the address to a fitter gateway as `health.py` does."""

    names: str
    defects: dict
    clients: object
    has_resolver: bool = False  # whether a gateway that forwards nothing still answers
    pauses: object = ()  # when the home loses its lease for a second
    servers_answer: object = lambda now: True
    end: int = END
    holder: str = "a"
    memory: Memory = field(default_factory=Memory)
    moves: list = field(default_factory=list)  # excludes moves forced by a lost lease
    lost: int = 0
    lost_plain: int = 0
    is_served_at_end: bool = False
    since: int = 0
    answered_at: int = -END
    served_at: int = -END
    heard_at: int = -END
    asked_for: int = 0

    def defect(self, name, now):
        return self.defects.get(name, SOUND) if now >= FAULT_AT else SOUND

    def rank(self, name, now):
        shown_by = self.defect(name, now - NOTICED_S).shown_by
        if shown_by not in ("own", "way-in"):
            return Fitness.HEALTHY
        is_heard = name == self.holder and now < self.heard_at + 30
        return Trouble.of(Fault("", is_way_in=shown_by == "way-in"), is_heard=is_heard).serves

    def move(self, to, now):
        self.holder, self.since, self.asked_for, self.heard_at = to, now, 0, -END

    def play(self):
        for now in range(self.end):
            if now in self.pauses and self.holder == "a":
                self.move(max(self.names[1:], key=lambda name: self.rank(name, now)), now)
            self.pass_packets(now)
            if (to := self.decide(now)) is not None:
                self.moves.append((now, to))
                self.move(to, now)
        return self

    def pass_packets(self, now):
        held, is_active = self.defect(self.holder, now), self.clients(now) > 0
        is_served = is_active and held.serves and self.servers_answer(now)
        if is_active and held.hears:
            self.heard_at = now
        if is_served or (is_active and held.hears and self.has_resolver):
            self.answered_at = self.served_at = now
        self.asked_for = self.asked_for + 1 if is_active and held.hears and self.answered_at < now else 0
        self.lost += is_active and not is_served
        self.lost_plain += is_active and not (self.defect("a", now).serves and self.servers_answer(now))
        self.is_served_at_end = is_served or not is_active

    def decide(self, now):
        others = [name for name in self.names if name != self.holder and not (name == "a" and now in self.pauses)]
        healthy = [name for name in others if self.rank(name, now) is Fitness.HEALTHY]
        has_own_fault = self.rank(self.holder, now) <= Fitness.DOUBTFUL
        shown = {name: self.defect(name, now - NOTICED_S).shown_by for name in self.names}
        is_disputed = "dispute" in shown.values()
        is_silent = not self.defect(self.holder, now).hears and now - self.served_at in SILENT_S
        situation = Situation(
            now_ms=(now + 1) * 1_000,
            holder=self.holder,
            healthy=healthy,
            has_own_fault=has_own_fault,
            is_forwarding_disputed=is_disputed,
            fails_probe=is_disputed or shown[self.holder] == "way-in",
            has_answered=self.answered_at > self.since,
            quiet_ms=(now - max(self.answered_at, self.since)) * 1_000,
            asking=self.clients(now) if self.asked_for >= NOTICED_S or is_silent else 0,
        )
        self.memory, to, _ = choose(situation, self.memory)
        assert to is None or to in healthy
        return to or (healthy[0] if has_own_fault and healthy else None)


def cases(names, faults):
    """Yield a finished run for each way in which exactly this many gateways can have a defect."""
    for defects in product([SOUND, *DEFECTS], repeat=len(names)):
        if sum(defect != SOUND for defect in defects) == faults:
            for clients, has_resolver, pauses in product(CLIENTS.values(), (False, True), ((), (PAUSE_AT,))):
                yield Run(names, dict(zip(names, defects, strict=True)), clients, has_resolver, pauses).play()


@pytest.fixture(scope="module", params=["ab", "abc"])
def single_faults(request):
    return list(cases(request.param, 1))


def test_no_fault_that_a_check_can_see_leaves_clients_worse_off_than_with_a_plain_server(single_faults):
    seen = [run for run in single_faults if any(defect.shown_by != "nothing" for defect in run.defects.values())]
    assert seen
    assert [run for run in seen if run.lost > max(run.lost_plain, LOST_MAX_S)] == []


def test_an_undetectable_fault_is_worse_than_a_plain_server_only_if_the_standby_seems_to_answer(single_faults):
    worse = [run for run in single_faults if run.lost > max(run.lost_plain, LOST_MAX_S)]
    assert all(run.pauses and run.has_resolver and not run.defects[run.holder].forwards for run in worse)


def test_a_fault_of_a_standby_alone_moves_nothing(single_faults):
    quiet = [run for run in single_faults if run.defects["a"] == SOUND and not run.pauses]
    assert quiet
    assert [run for run in quiet if run.moves] == []


def test_a_false_alarm_of_a_probe_takes_no_client_from_its_gateway(single_faults):
    alarms = Defect(shown_by="way-in"), Defect(shown_by="dispute")
    runs = [run for run in single_faults if run.defects["a"] in alarms and not run.pauses]
    assert [run for run in runs if run.clients is CLIENTS["several"] and run.moves] == []


def test_several_clients_leave_a_broken_holder_unless_it_seems_to_answer(single_faults):
    runs = [run for run in single_faults if run.clients is CLIENTS["several"] and not run.has_resolver]
    assert [run for run in runs if run.lost > LOST_MAX_S] == []


def test_a_holder_with_a_failed_check_loses_its_clients_immediately_even_if_it_hears_and_answers_them():
    run = Run("ab", {"a": Defect(forwards=False, shown_by="own")}, CLIENTS["one"], has_resolver=True).play()
    assert run.moves == [(FAULT_AT + NOTICED_S, "b")]


@pytest.mark.parametrize("names", ["ab", pytest.param("abc", marks=pytest.mark.variant)])
@pytest.mark.timeout(900)
def test_the_address_settles_for_any_faults_of_two_gateways(names):
    for run in cases(names, 2):
        assert len(run.moves) <= 2 * len(names) + 1, run
        assert all(at < END - 90 for at, _ in run.moves), run


@pytest.mark.parametrize("names", ["ab", "abc", "abcdef"])
def test_an_outage_of_the_servers_tries_each_gateway_once_and_then_rests_at_home(names):
    run = Run(names, {}, CLIENTS["several"], servers_answer=lambda now: now < FAULT_AT, end=3_000).play()
    assert [to for _, to in run.moves] == [*names[1 : choice.TRIED_MAX], "a"]
    assert run.memory.tried == tuple(names[: choice.TRIED_MAX])


def test_one_client_that_talks_to_a_dead_host_moves_nothing():
    assert Run("ab", {}, CLIENTS["one"], servers_answer=lambda now: False).play().moves == []


@pytest.mark.parametrize("reply_every_s", [12, 20, 50, 300])
def test_one_way_traffic_with_occasional_replies_causes_two_rounds_a_day(reply_every_s):
    """The senders stay unanswered while another client gets its replies, some of which arrive during a trial."""
    holder, memory, since_s, answered_s, rounds = "a", Memory(), 0, 0, 0
    for now_s in range(1, 86_400, 2):
        answered_s = now_s if now_s % reply_every_s < 2 else answered_s
        situation = STARVING._replace(
            now_ms=now_s * 1_000,
            holder=holder,
            healthy=["b" if holder == "a" else "a"],
            has_answered=answered_s > since_s,
            quiet_ms=(now_s - max(answered_s, since_s)) * 1_000,
            asking=12 if now_s >= since_s + NOTICED_S else 0,
            passes_probes=True,
        )
        memory, to, _ = choose(situation, memory)
        if to is not None:
            holder, since_s, rounds = to, now_s, rounds + memory.is_trial
    assert rounds == 2


@pytest.mark.parametrize(
    ("evidence", "needed"),
    [({"passes_probes": True}, 10), ({"passes_probes": True, "stuck": 2}, 10), ({}, 2), ({"fails_probe": True}, 1)],
)
def test_the_better_the_probes_vouch_for_the_holder_the_more_clients_a_trial_takes(evidence, needed):
    starting = [choose(STARVING._replace(asking=asking, **evidence), Memory("a")).to for asking in range(12)]
    assert starting == [None] * needed + ["b"] * (12 - needed)


@pytest.mark.parametrize("home", ["a", "b"], ids=["trial", "return"])
def test_a_holder_with_a_full_conntrack_table_keeps_the_address(home):
    assert choose(STARVING, Memory(home)).to == "b"
    assert choose(STARVING._replace(drops_new_connections=True), Memory(home)).to is None


def test_three_clients_that_complete_no_handshake_start_a_trial_although_the_probes_pass():
    assert choose(STARVING._replace(asking=3, stuck=3, passes_probes=True), Memory("a")).to == "b"


@pytest.mark.parametrize(
    ("change", "to"),
    [({}, None), ({"fails_probe": True}, "b"), ({"healthy": ["b", "c"]}, "b"), ({"now_ms": 10**8}, "b")],
)
def test_a_guess_that_helped_no_one_is_repeated_only_after_a_change_or_half_a_day(change, to):
    memory = choose(STARVING, Memory("a")).memory
    memory = choose(STARVING._replace(holder="b", healthy=["a"]), memory).memory
    memory = choose(STARVING._replace(has_answered=True, quiet_ms=0), memory).memory
    assert choose(STARVING._replace(now_ms=2 * 10**6)._replace(**change), Memory.decode(memory.encode())).to == to


def test_a_guess_that_has_helped_is_forgotten():
    memory = choose(STARVING, Memory("a")).memory
    served = STARVING._replace(holder="b", healthy=["a"], has_answered=True, quiet_ms=0, asking=0)
    for after_ms in (1_000, 1_000 + choice.HELP_PROVEN_MS):
        memory = choose(served._replace(now_ms=served.now_ms + after_ms), memory).memory
    assert choose(STARVING._replace(now_ms=2 * 10**6, holder="b", healthy=["a"]), memory).to == "a"


def test_a_home_in_a_crash_loop_gets_the_address_back_less_and_less_often():
    run = Run("ab", {}, CLIENTS["idle"], pauses=range(10, 1_000, 5), end=1_000).play()
    times = [at for at, _ in run.moves]
    gaps = [later - earlier for earlier, later in pairwise(times)]
    assert [gap // 10 * 10 for gap in gaps] == [30, 60, 120, 300, 300]


def test_the_back_off_keeps_no_client_at_a_broken_standby():
    run = Run("ab", {"b": Defect(forwards=False)}, CLIENTS["one"], pauses=range(20, END, 40)).play()
    assert len(run.moves) == len(run.pauses)
    assert run.lost <= len(run.pauses) * (choice.PROOF_MS // 1_000 + 2)


STARVING = Situation(10**6, "a", ["b"], False, False, False, False, quiet_ms=60_000, asking=5)
RESTING = choose(STARVING, Memory("a", "a", tried=("a", "b"))).memory


@pytest.mark.parametrize(
    ("change", "to"), [({}, None), ({"asking": 9}, None), ({"fails_probe": True}, "b"), ({"healthy": ["b", "c"]}, "b")]
)
def test_only_a_changed_check_ends_the_rest(change, to):
    assert choose(STARVING._replace(**change), RESTING).to == to


@pytest.mark.parametrize(
    ("asking_ms", "fails_probe", "to"), [(12_000, False, None), (choice.COSTLY_WAIT_MS, False, "b"), (0, True, "b")]
)
def test_a_trial_that_breaks_connections_lets_a_server_restart_unless_a_probe_fails(asking_ms, fails_probe, to):
    situation = STARVING._replace(is_move_costly=True, asking_ms=asking_ms, fails_probe=fails_probe)
    assert choose(situation, Memory("a")).to == to


def test_an_answer_ends_the_rest():
    answered = choose(STARVING._replace(has_answered=True, quiet_ms=0), RESTING).memory
    assert choose(STARVING, answered).to == "b"


def test_a_trial_waits_longer_for_clients_that_have_not_asked_again():
    on_trial = STARVING._replace(holder="b", healthy=["a"], quiet_ms=choice.PROOF_MS)
    memory = choose(STARVING, Memory("a")).memory
    assert choose(on_trial._replace(asking=1), memory).to == "a"
    assert choose(on_trial._replace(asking=0), memory).to is None
    assert choose(on_trial._replace(asking=0, quiet_ms=choice.IDLE_TRIAL_MS), memory).to == "a"


def test_the_address_does_not_return_to_a_home_that_has_just_failed_to_announce_it():
    away = STARVING._replace(holder="b", healthy=["a"])
    assert choose(away, Memory("a", home_refused_ms=away.now_ms - 1)).to is None
    assert choose(away, Memory("a", home_refused_ms=away.now_ms - choice.REFUSAL_MS)).to == "a"


def test_the_largest_memory_fits_into_a_session():
    name, backoff, guess = "n" * ID_CHARS_MAX, MoveBackoff(999, 2**48), choice.Guess(2**48, 0xFFFF, 1)
    memory = Memory(name, name, (name,) * choice.TRIED_MAX, False, 2**32, 2**48, backoff, backoff, guess)
    assert len(memory.encode()) <= SESSION_VALUE_BYTES_MAX
    assert Memory.decode(memory.encode()) == memory
    assert Memory.decode(memory.encode()[:-1] + b',"later"]') == memory


@pytest.mark.parametrize(
    "value", [None, b"", b"\xff", b"{}", b"[]", b'["a","a",[1],true,0,0,0,0,0,0]', b'["a","a",[],true,0,0,-5,0,0,"0"]']
)
def test_an_unrecognized_value_is_read_as_an_empty_memory(value):
    assert Memory.decode(value) == Memory()
