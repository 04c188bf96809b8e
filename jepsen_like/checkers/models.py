"""The sequential model of a session. The search in `linearizable.py` compares real answers with it.

A model turns each op of the history into steps. A step is a function from a state to the next one. It returns None if
the step could not have happened in that state. A step with an end must have taken effect before that end. A step
without one may take effect at any later time, or never.

The model of a session follows these rules, and shares nothing with the code under test:

    op          from                      to                        who
    create      nothing                   ATTACHED or RECOVERING    becomes owner; version and epoch above the floor
    revive      TERMINATED                ATTACHED or RECOVERING    becomes owner; epoch + 1
    login       as revive
    reattach    ATTACHED, RECOVERING      ATTACHED                  owner
    reconnect   as reattach, and it replaces the value if it has one. For a new handle, both raise the epoch.
    take        any but TERMINATED        ATTACHED                  any other node, or the new owner; epoch + 1
    replace     as `end` and then `login`
    end         any but TERMINATED        TERMINATED                any other node
    keep        any but TERMINATED        the same                  owner, and it replaces the value if it has one
    detach      ATTACHED                  RECOVERING                owner
    renew       ATTACHED, RECOVERING      the same                  owner
    set_value   ATTACHED, RECOVERING      the same                  owner
    rebind      ATTACHED                  the same, another binding owner
    freeze      ATTACHED, RECOVERING      FROZEN                    owner   } A migration is these two steps,
    transfer    FROZEN                    FROZEN, new owner         owner   } and others can see the state between.
    thaw        FROZEN                    RECOVERING                owner
    resume      FROZEN, transferred       ATTACHED or RECOVERING    the new owner
    failover    any but TERMINATED        ATTACHED or RECOVERING    any other node
    terminate   any but TERMINATED        TERMINATED                owner, an operator, or a claim (`lifetimes.py`)

Each op requires the version that it specifies, and increments it. `create` specifies none. The cluster forgets ended
sessions after a while, and the floor is the greatest version that it has forgotten. A session gets its value from
the op that begins its life or one that replaces it, keeps it through all other changes, and loses it when it ends.

Some changes happen without a request, for instance when a session's TTL expires. `internal` lists those. The search may
assume them at any time. A wrong guess is detected, because each one increments the version, which the responses show.
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, Protocol

from jepsen_like.history import Op, binding_of, session_words

Apply = Callable[[Any], Any]  # a state to the next one, or None: it cannot have happened here

ATTACHED = "ATTACHED"
RECOVERING = "RECOVERING"
FROZEN = "FROZEN"
TERMINATED = "TERMINATED"
LIVE = (ATTACHED, RECOVERING)
UNBOUNDED = 1 << 62  # a version that no session reaches

# The ownership machine refuses with these reasons at one moment between request and response, so the session in such a
# response is the state at that moment.
DECIDED_IN_LOG = frozenset(
    (
        *("OWNERSHIP_CONFLICT", "VERSION_MISMATCH", "SESSION_EXISTS", "SESSION_EXPIRED", "SESSION_TERMINATED"),
        *("SESSION_FROZEN", "INVALID_TRANSITION", "REPLAY_DETECTED", "OWNER_STILL_LIVE", "NODE_DRAINING"),
        *("LIMIT_EXCEEDED", "TOKENS_EXHAUSTED"),
    )
)
NOT_FOUND = "SESSION_NOT_FOUND"


class Step(NamedTuple):
    """Something that takes effect at one moment after the position `call` and before `ret`.

    Without a `ret`, it may take effect at any time after `call`, or never.
    """

    call: int
    ret: int | None
    apply: Apply
    op: Op
    is_read: bool = False  # does not change the state
    before: int = UNBOUNDED  # the highest version at which it can take effect
    shows_version: bool = True  # If not, `before` may lie far beyond the version at which it took effect.
    is_deferred: bool = False  # It fits at any version, and most likely took effect at a late one.


class Model(Protocol):
    """What the search needs to know about a shared object. States must be hashable."""

    initial: Any

    def steps(self, op: Op) -> list[Step]:
        """Return what the op did or may have done. The list is empty if the op says nothing about the state."""

    def internal(self, state: Any) -> list[Any]:
        """Return the states that may follow without a request."""

    def version(self, state: Any) -> int:
        """Return a number that never decreases, or always 0 if the object has no versions."""

    def words(self, state: Any) -> str:
        """Return the state as readable text."""


# -- the ownership session ---------------------------------------------------------------------------------------------


class State(NamedTuple):
    """The model's state of a session. Callers see the first six fields."""

    version: int
    epoch: int
    owner: str | None
    state: str | None
    binding: str | None
    value: str | None = None
    target: str | None = None  # while FROZEN
    transferred: bool = False


ABSENT = State(0, 0, None, None, None)


class Arguments(NamedTuple):
    """The arguments of an op."""

    node: str | None
    binding: str | None
    to: str | None
    operator: bool
    value: str | None
    new_epoch: bool = False


def bound(state: State, owner: str | None, binding: str | None) -> State:
    """Return the session bound at `owner`: ATTACHED with a binding, else RECOVERING.

    A new owner increments the epoch.
    """
    epoch = state.epoch + (owner != state.owner)
    return State(state.version + 1, epoch, owner, RECOVERING if binding is None else ATTACHED, binding, state.value)


def moved(state: State, owner: str | None) -> State:
    """Return the session after a transfer to `owner`, which has not resumed it yet."""
    return State(state.version + 1, state.epoch + 1, owner, FROZEN, None, state.value, owner, True)


def ended(state: State) -> State:
    """Return the session in the TERMINATED state."""
    return State(state.version + 1, state.epoch, state.owner, TERMINATED, None)


def _revive(state: State, asked: Arguments) -> State | None:
    """Revive the session. Even its last owner then counts as a new one."""
    begun = state._replace(owner=None, value=asked.value)
    return bound(begun, asked.node, asked.binding) if state.state == TERMINATED else None


def _reattach(state: State, asked: Arguments) -> State | None:
    if state.owner != asked.node or state.state not in LIVE:
        return None
    return bound(state._replace(epoch=state.epoch + asked.new_epoch), asked.node, asked.binding)


def _reconnect(state: State, asked: Arguments) -> State | None:
    return _reattach(state if asked.value is None else state._replace(value=asked.value), asked)


def _take(state: State, asked: Arguments) -> State | None:
    if state.state in (None, TERMINATED) or (state.owner == asked.node and not state.transferred):
        return None
    value = state.value if asked.value is None else asked.value
    return bound(state._replace(owner=None, value=value), asked.node, asked.binding)


def _end(state: State, asked: Arguments) -> State | None:
    return ended(state) if state.state not in (None, TERMINATED) and state.owner != asked.node else None


def _replace(state: State, asked: Arguments) -> State | None:
    tombstone = _end(state, asked)
    return None if tombstone is None else _revive(tombstone, asked)


def _keep(state: State, asked: Arguments) -> State | None:
    if state.owner != asked.node or state.state in (None, TERMINATED):
        return None
    return state._replace(version=state.version + 1, value=state.value if asked.value is None else asked.value)


def _detach(state: State, asked: Arguments) -> State | None:
    return bound(state, asked.node, None) if state.owner == asked.node and state.state == ATTACHED else None


def _renew(state: State, asked: Arguments) -> State | None:
    if state.owner != asked.node or state.state not in LIVE:
        return None
    return state._replace(version=state.version + 1)


def _set_value(state: State, asked: Arguments) -> State | None:
    return _renew(state._replace(value=asked.value), asked)


def _rebind(state: State, asked: Arguments) -> State | None:
    return _renew(state._replace(binding=asked.binding), asked) if state.state == ATTACHED else None


def _freeze(state: State, asked: Arguments) -> State | None:
    if state.owner != asked.node or state.state not in LIVE or asked.to == asked.node:
        return None
    return State(state.version + 1, state.epoch, state.owner, FROZEN, None, state.value, asked.to)


def _transfer(state: State, asked: Arguments) -> State | None:
    if state.owner != asked.node or state.state != FROZEN or state.transferred:
        return None
    return moved(state, state.target) if asked.to in (None, state.target) else None


def _thaw(state: State, asked: Arguments) -> State | None:
    may = state.owner == asked.node and state.state == FROZEN and not state.transferred
    return bound(state, state.owner, None) if may else None


def _resume(state: State, asked: Arguments) -> State | None:
    may = state.owner == asked.node and state.state == FROZEN and state.transferred
    return bound(state, asked.node, asked.binding) if may else None


def _failover(state: State, asked: Arguments) -> State | None:
    may = state.owner != asked.node and state.state not in (None, TERMINATED)
    return bound(state, asked.node, asked.binding) if may else None


def _terminate(state: State, asked: Arguments) -> State | None:
    may = state.state not in (None, TERMINATED) and (asked.operator or state.owner == asked.node)
    return ended(state) if may else None


EFFECTS: dict[str, Callable[[State, Arguments], State | None]] = {
    "revive": _revive,
    "login": _revive,
    "reattach": _reattach,
    "reconnect": _reconnect,
    "detach": _detach,
    "renew": _renew,
    "set_value": _set_value,
    "rebind": _rebind,
    "freeze": _freeze,
    "transfer": _transfer,
    "thaw": _thaw,
    "resume": _resume,
    "failover": _failover,
    "terminate": _terminate,
    "take": _take,
    "replace": _replace,
    "end": _end,
    "keep": _keep,
}

Seen = tuple[Any, ...]  # the first fields of a `State`


def seen_of(session: Mapping[str, Any]) -> Seen:
    """Return the part of an answer's session that the model predicts.

    A snapshot keeps no value of a session that has ended since, so an answer `from_snapshot` may lack its value.
    """
    owner = session.get("owner")
    state = session.get("state")
    seen = (session["state_version"], session["epoch"], owner, state, binding_of(session.get("binding")))
    value = session.get("value")
    return seen if value is None and session.get("from_snapshot") else (*seen, value)


class Session:
    """The model of one session. With `transfers`, nodes also hand sessions over on their own, as a drain does.

    `floor` is the last floor of the cluster. `births` lists, for each session, the versions at which its lives began,
    in order. If it is None, they are not all known, and a life may begin at any version above the previous one. If
    `floor` is None, it is unknown which sessions the cluster has forgotten. `first_floor` is the initial floor.
    `successors` take sessions over from lost owners on their own, and keep their bindings. `orphans` are the ids and
    last versions of the sessions that have ended with their owner (`lost_owners.py`). `kept` are the versions that an
    owner has released in vain, and then raised on its own.
    """

    def __init__(
        self,
        nodes: tuple[str, ...] = (),
        *,
        transfers: bool = False,
        floor: int | None = 0,
        first_floor: int = 0,
        births: Mapping[str, Sequence[int]] | None = None,
        successors: Sequence[str] = (),
        orphans: Collection[tuple[str, int]] = (),
        kept: Collection[int] = (),
    ) -> None:
        self.initial = ABSENT._replace(version=first_floor)
        self._successors = successors
        self._orphans = orphans
        self._kept = kept
        self._nodes = nodes if transfers else ()
        self._floor = floor
        self._births = births

    def version(self, state: State) -> int:
        return state.version

    def words(self, state: State) -> str:
        return (
            "no session" if state.state is None else session_words({**state._asdict(), "state_version": state.version})
        )

    def steps(self, op: Op) -> list[Step]:
        if op.f == "get-local":
            return []
        if op.f == "get" or op.type == "fail":
            return self._reading(op) + ([self._begun(op)] if op.f == "migrate" else [])
        if op.f == "migrate":
            expected = op.args.get("expected_version")
            half = None if expected is None else expected + 1
            return [_step(op, "freeze", expected, None), _step(op, "transfer", half, op.session)]
        if op.f == "create":
            return [self._birth(op)]
        if op.f not in EFFECTS:
            raise ValueError(f"no model of {op}")
        return [_step(op, op.f, op.args.get("expected_version"), op.session)]

    def _birth(self, op: Op) -> Step:
        """Return the step of a `create`: it starts a new life of an id that is unknown to the cluster."""
        births = None if self._births is None else self._births.get(str(op.key), ())
        seen = None if op.session is None or op.type != "ok" else seen_of(op.session)

        def apply(state: State) -> State | None:
            above = (state.version + 1,) if births is None else births
            first = next((version for version in above if version > state.version), None)
            if state.state is not None or first is None:
                return None
            begun = State(first - 1, first - 1, None, None, None, op.args.get("value"))
            new = bound(begun, op.node, binding_of(op.args.get("binding")))
            return None if seen is not None and new[: len(seen)] != seen else new

        if seen is not None:
            return Step(op.call, op.ret, apply, op, before=seen[0])
        # If nothing shows the floor at this birth, a guess that is too low leads through every path up to the version
        # that is seen next. One that is too high fails immediately.
        return Step(op.call, op.ret, apply, op, is_deferred=births is None)

    def _begun(self, op: Op) -> Step:
        """Return the freeze that a migration may have made before it was refused. The node then thaws the session."""
        return _step(op, "freeze", op.args.get("expected_version"), None)._replace(ret=None)

    def _reading(self, op: Op) -> list[Step]:
        if op.type == "info":
            return []
        if op.session is not None and (op.type == "ok" or op.reason in DECIDED_IN_LOG):
            seen = seen_of(op.session)
            is_orphan = op.reason == "SESSION_EXPIRED" and (op.key, seen[0]) in self._orphans
            return [_refused_as_orphan(op, seen) if is_orphan else _read(op, seen)]
        absent = op.type == "ok" or op.reason == NOT_FOUND
        return [self._not_there(op, self._floor)] if absent and self._floor is not None else []

    def _not_there(self, op: Op, floor: int) -> Step:
        """Return the step of a read that found no session. A forgotten session's version was at or below the floor."""
        before = floor and floor + 1
        return Step(op.call, op.ret, lambda state: None if state.state else state, op, True, before, False)

    def internal(self, state: State) -> list[State]:
        if state.state == TERMINATED and (self._floor is None or state.version <= self._floor):
            return [ABSENT._replace(version=state.version)]
        if state.state is None and self._births is None:
            return [ABSENT._replace(version=state.version + 1)]  # The floor rises when other sessions are forgotten.
        if state.state is None or state.state == TERMINATED:
            return []
        follow = [] if state.state == RECOVERING else [bound(state, state.owner, None)]
        follow += self._handed_over(state)
        follow += [state._replace(version=state.version + 1)] if state.version in self._kept else []
        follow += [bound(state, node, state.binding) for node in self._successors if node != state.owner]
        # The search tries the last one first. If the session is not found later, it may have moved any number of times
        # before. Trying all those paths before the termination would take too long.
        return [*follow, ended(state)]

    def _handed_over(self, state: State) -> Iterator[State]:
        if not self._nodes:
            return
        if state.state == FROZEN:
            yield from (moved(state, node) for node in self._nodes if node != state.owner)
        else:
            yield State(state.version + 1, state.epoch, state.owner, FROZEN, None, state.value)


def _step(op: Op, f: str, expected: int | None, session: Mapping[str, Any] | None) -> Step:
    """Return the step of one transition. `session` is the result that the caller received, if any."""
    effect = EFFECTS[f]
    args = op.args
    binding = binding_of(args.get("binding"))
    is_for_any_owner = bool(args.get("operator") or args.get("if_abandoned"))
    new_epoch = bool(args.get("new_epoch"))
    asked = Arguments(op.node, binding, args.get("to"), is_for_any_owner, args.get("value"), new_epoch)
    seen = None if session is None or op.type != "ok" else seen_of(session)
    if expected is None and seen is not None:
        expected = seen[0] - 1

    def apply(state: State) -> State | None:
        if expected is not None and state.version != expected:
            return None
        new = effect(state, asked)
        return None if new is None or (seen is not None and new[: len(seen)] != seen) else new

    return Step(op.call, op.ret, apply, op, before=UNBOUNDED if expected is None else expected)


def _read(op: Op, seen: Seen) -> Step:
    return Step(op.call, op.ret, lambda state: state if state[: len(seen)] == seen else None, op, True, seen[0])


def _refused_as_orphan(op: Op, seen: Seen) -> Step:
    """Return the step of a refusal that shows the last live version, although reads may already show it as ended."""
    tombstone = ended(State(*seen))

    def apply(state: State) -> State | None:
        return state if state == tombstone or state[: len(seen)] == seen else None

    return Step(op.call, op.ret, apply, op, True, tombstone.version)
