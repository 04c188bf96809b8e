"""Decides from reports alone whether the virtual IP should leave its holder. It uses no sockets or clocks.

Checks and probes cannot detect every fault, and cannot always attribute one. Client traffic is the final test:

- **A trial.** If clients send and get no reply, each other healthy gateway is tried once, provided that enough clients
  are affected. The better the probes vouch for the holder, the more it takes. Then the address stays put until a client
  gets a reply or a check result changes. A round that no probe has called for is a *guess*. One that has helped no one
  is not repeated for half a day. Otherwise one-way traffic with occasional replies would move the address forever.
- **The return.** The address goes back to its *home*, where clients were last served, unless its new holder proves
  itself by replying to a client. While the holder's forwarding is disputed, a reply counts only during a trial, because
  a broken gateway may still send replies of its own, for example from a DNS resolver.

A holder with a fault of its own gives the address to a healthier gateway, as in every mode (`health.py`). One whose
conntrack table is full keeps it, because the same clients would fill the next table too.

A silent client counts as unanswered here, although it may simply have left, because a needless move costs nothing while
no client is served. An alarm needs more evidence (`raftstore/manage/status/traffic.py`).

A choice is only a request. The address moves by an ordinary handover, so a wrong choice cannot result in two holders.
"""

import zlib
from collections.abc import Sequence
from typing import NamedTuple

import orjson

SEVERAL_CLIENTS = 2  # This many waiting clients start a trial while a probe step is closed or unknown.
# This many waiting clients start a trial although every probe step passes.
MANY_CLIENTS = 10  # A few users may go home together, or send one-way traffic.
STUCK_CLIENTS = 3  # This many that complete no handshake start a trial in any case, because they are online.
GUESS_PAUSE_MS = 12 * 3_600_000  # after a guess that has helped no one, unless a check changes
HELP_PROVEN_MS = 20_000  # By then the new holder would have counted clients that are still unanswered.
PROOF_MS = 10_000  # how long a new holder has to reply to a client
IDLE_TRIAL_MS = 40_000  # how long a trial waits for previously unanswered clients to send again
QUIET_MS = 8_000  # If any client got a reply within this time, the other clients' problems are their own.
COSTLY_WAIT_MS = 22_000  # extra delay before a trial that would break connections, so that a server can restart
TRIED_MAX = 4  # gateways in one round of trials, including the first. The memory has no room for more.
REFUSAL_MS = 300_000  # how long the address avoids a home that failed to announce it
CALM_MS = 3_600_000  # A backoff resets after this long without a move of its kind.
ROUND_PAUSES_MS = (60_000, 120_000, 240_000, 480_000, 900_000)  # between rounds of trials. The last one repeats.
RETURN_PAUSES_MS = (30_000, 60_000, 120_000, 300_000)  # the same between returns


class MoveBackoff(NamedTuple):
    """How many moves of one kind have happened recently, and when the last one did."""

    moves: int = 0
    last_ms: int = 0

    def is_over(self, now_ms: int, pauses_ms: Sequence[int]) -> bool:
        """Return whether the next move is allowed. The clock of a restored cluster may be behind."""
        return not self.moves or not 0 <= now_ms - self.last_ms < pauses_ms[min(self.moves, len(pauses_ms)) - 1]

    def after_move(self, now_ms: int) -> MoveBackoff:
        """Count a move."""
        return MoveBackoff(self.moves + 1 if now_ms < self.last_ms + CALM_MS else 1, now_ms)


class Guess(NamedTuple):
    """The last round of trials that began without a failing probe, until it is known to have helped."""

    at_ms: int = 0  # when it began, or when a gateway on trial first replied. 0 if there is none.
    checks: int = 0  # a checksum of the check results when it began
    was_answered: int = 0  # 1 if a gateway on trial has replied, which may be a coincidence


class Memory(NamedTuple):
    """The state that each holder passes to the next, as the value of the address's session. Times are cluster time."""

    home: str = ""  # If empty, the next gateway to announce the address becomes the home.
    announcer: str = ""  # the last gateway whose announcement succeeded, so the network still delivers there
    tried: tuple[str, ...] = ()  # since the last reply, starting with the gateway where clients first went unanswered
    is_trial: bool = False  # whether the last of them is still on trial
    checks: int = 0  # a checksum of the check results when the trials ended, or 0
    home_refused_ms: int = 0  # when the home last failed to announce the address, or 0
    rounds: MoveBackoff = MoveBackoff()
    returns: MoveBackoff = MoveBackoff()
    guess: Guess = Guess()

    def encode(self) -> bytes:
        """Return the session's value. A later release may append fields."""
        *simple, rounds, returns, guess = self
        return orjson.dumps([*simple, *rounds, *returns, *(guess if guess.at_ms else ())])

    @classmethod
    def decode(cls, value: bytes | None) -> Memory:
        """Return the memory in a session's value. Any other value counts as an empty memory."""
        try:
            fields = orjson.loads(value or b"")
        except ValueError:
            return cls()
        match fields:
            case [str(home), str(announcer), list(tried), bool(is_trial), *numbers] if len(numbers) >= _NUMBERS:
                numbers, later = numbers[:_NUMBERS], numbers[_NUMBERS : _NUMBERS + len(Guess._fields)]
                guess = Guess(*later) if all(type(number) is int for number in later) else Guess()
                if all(type(name) is str for name in tried) and all(type(number) is int for number in numbers):
                    checks, refused_ms, rounds, round_ms, returns, return_ms = numbers
                    backoffs = MoveBackoff(rounds, round_ms), MoveBackoff(returns, return_ms)
                    return cls(home, announcer, tuple(tried), is_trial, checks, refused_ms, *backoffs, guess)
        return cls()

    def after_order(self) -> Memory:
        """Return the memory for a move that an operator has ordered. Its target becomes the home."""
        return Memory(announcer=self.announcer, rounds=self.rounds, guess=self.guess)


_NUMBERS = 6  # in each encoded memory. Those of a guess may follow.


class Situation(NamedTuple):
    """What the holder knows, once it has announced the address."""

    now_ms: int
    holder: str
    healthy: Sequence[str]  # the other gateways that hold a lease, are not drained and have no local fault
    has_own_fault: bool  # whether the holder has one that client traffic does not override
    is_forwarding_disputed: bool  # whether a disputed probe may mean that the holder forwards nothing
    fails_probe: bool  # whether any probe of the holder fails, disputed or not
    has_answered: bool  # whether it has sent data to a client since its announcement
    quiet_ms: int  # how long its counters have shown no reply, counted from the announcement at the earliest
    asking: int  # how many clients keep sending and get no reply
    asking_ms: int = 0  # how long some clients have gone unanswered
    is_move_costly: bool = False  # whether it hears clients whose connections a move would break, as under NAT
    passes_probes: bool = False  # whether every probe step is measured, and passes
    stuck: int = 0  # how many of the asking clients repeat their initiations without completing a handshake
    is_arriving: bool = False  # whether the network may still be applying the announcement
    drops_new_connections: bool = False  # whether its conntrack table is full


class NextMove(NamedTuple):
    """What to remember, and where the address goes after that."""

    memory: Memory
    to: str | None = None
    why: str = ""


def choose(situation: Situation, memory: Memory) -> NextMove:
    """Return the next step for the address."""
    holder = situation.holder
    memory = memory._replace(announcer=holder, home=memory.home or holder)
    if memory.is_trial and memory.tried[-1:] != (holder,):  # The gateway on trial has lost the address.
        memory = memory._replace(is_trial=False)

    if situation.has_answered and situation.quiet_ms < QUIET_MS:
        home = holder if _can_prove_itself(situation, memory) else memory.home
        guess = _guess_after_reply(situation, memory)
        memory = memory._replace(home=home, tried=(), is_trial=False, checks=0, guess=guess)

    if situation.is_arriving or situation.drops_new_connections:
        return NextMove(memory)

    if _is_starving(situation) and (memory.home == holder or memory.tried or not _may_return(situation, memory)):
        memory = _reopen_if_checks_changed(situation, memory)
        if (trial := _next_trial(situation, memory)) is not None:
            return trial

    if memory.home != holder and _has_failed_to_prove_itself(situation, memory):
        if (back := _return_home(situation, memory)) is not None:
            return back
        memory = memory._replace(is_trial=False)
    return NextMove(memory)


def _is_starving(situation: Situation) -> bool:
    """Return whether enough clients have gone unanswered for long enough.

    One client may simply be talking to a dead host.
    """
    needed = 1 if situation.fails_probe else SEVERAL_CLIENTS
    return situation.quiet_ms >= QUIET_MS and situation.asking >= needed


def _calls_for_round(situation: Situation) -> bool:
    """Return whether enough clients are unanswered to start a round of trials."""
    if situation.fails_probe:
        return situation.asking > 0
    needed = MANY_CLIENTS if situation.passes_probes else SEVERAL_CLIENTS
    return situation.asking >= needed or situation.stuck >= STUCK_CLIENTS


def _guess_after_reply(situation: Situation, memory: Memory) -> Guess:
    """Return the guess, updated for a reply to a client.

    A guess has helped if a gateway on trial has replied, and its clients have then stopped asking.
    """
    guess = memory.guess
    if guess.at_ms and memory.is_trial:
        return guess._replace(at_ms=situation.now_ms, was_answered=1)
    if guess.was_answered and situation.now_ms >= guess.at_ms + HELP_PROVEN_MS:
        return guess._replace(was_answered=0) if _calls_for_round(situation) else Guess()
    return guess


def _next_guess(situation: Situation, previous: Guess) -> Guess | None:
    """Return None while the previous guess rules out another. The checksum does not depend on who holds the address."""
    said = sorted({situation.holder, *situation.healthy}), situation.has_own_fault
    checks = zlib.crc32(orjson.dumps(said)) & 0xFFFF  # The memory has no room for more.
    is_recent = previous.at_ms > 0 and 0 <= situation.now_ms - previous.at_ms < GUESS_PAUSE_MS
    return None if is_recent and previous.checks == checks else Guess(situation.now_ms, checks)


def _can_prove_itself(situation: Situation, memory: Memory) -> bool:
    return not situation.has_own_fault and (memory.is_trial or not situation.is_forwarding_disputed)


def _has_failed_to_prove_itself(situation: Situation, memory: Memory) -> bool:
    """Return whether the holder has had its chance to answer clients.

    There is no need to wait for a holder whose replies would prove nothing.
    """
    if not _can_prove_itself(situation, memory) or _is_starving(situation):
        return True
    return situation.quiet_ms >= (IDLE_TRIAL_MS if memory.is_trial and not situation.asking else PROOF_MS)


def _reopen_if_checks_changed(situation: Situation, memory: Memory) -> Memory:
    """Allow new trials if the results of the checks have changed.

    The checks are compared only between rounds of trials, because each move changes what they cover.
    """
    if not memory.tried or memory.is_trial:
        return memory
    said = situation.holder, sorted(situation.healthy), situation.has_own_fault, situation.fails_probe
    checks = zlib.crc32(orjson.dumps(said)) or 1
    return memory._replace(checks=checks) if memory.checks in (0, checks) else memory._replace(tried=(), checks=0)


def _next_trial(situation: Situation, memory: Memory) -> NextMove | None:
    tried = memory.tried or (situation.holder,)
    untried = [node_id for node_id in situation.healthy if node_id not in tried and node_id != memory.home]
    if not untried or len(tried) >= TRIED_MAX:
        return None
    if not memory.tried:
        guess = memory.guess if situation.fails_probe else _next_guess(situation, memory.guess)
        if guess is None or not _calls_for_round(situation):
            return None
        if situation.is_move_costly and not situation.fails_probe and situation.asking_ms < COSTLY_WAIT_MS:
            return None
        if not memory.rounds.is_over(situation.now_ms, ROUND_PAUSES_MS):
            return None
        memory = memory._replace(rounds=memory.rounds.after_move(situation.now_ms), guess=guess)
    memory = memory._replace(tried=(*tried, untried[0]), is_trial=True, checks=0)
    return NextMove(memory, untried[0], "its clients get no replies")


def _may_return(situation: Situation, memory: Memory) -> bool:
    has_just_refused = memory.home_refused_ms > 0 and 0 <= situation.now_ms - memory.home_refused_ms < REFUSAL_MS
    return memory.home in situation.healthy and not has_just_refused


def _return_home(situation: Situation, memory: Memory) -> NextMove | None:
    """Return the move back to the home gateway if it is due, or None.

    The backoff protects working clients from a home that keeps failing. It never delays unanswered clients.
    """
    if not _may_return(situation, memory):
        return None
    if not memory.is_trial:  # The end of a trial is limited by the backoff between rounds.
        is_urgent = situation.asking > 0 and situation.quiet_ms >= QUIET_MS
        if not is_urgent and not memory.returns.is_over(situation.now_ms, RETURN_PAUSES_MS):
            return None
        memory = memory._replace(returns=memory.returns.after_move(situation.now_ms))
    why = "clients were last served there, and this gateway has not proved that it can serve them"
    return NextMove(memory._replace(is_trial=False, checks=0), memory.home, why)
