"""What a scene is, and how it is played, repeated and recorded. `jepsen_like/rules/tally.py` reads the record."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, NamedTuple

from jepsen_like.rules.rule import Rule
from raftstore import RaftstoreError

TAKES_MAX = 8  # After these the scene has missed for good, and the run's verdict is unknown.
TAKE_WAIT_S = 90.0  # longer than a restart of all nodes may take
RETAKE_PAUSE_S = 0.25  # so that one hiccup does not spoil all takes
STEPS_SHOWN = 8  # of those that led to a failure
CHANGES_SHOWN = 24  # of the earlier ones that may have changed its session, such as the first use of a nonce
QUESTIONS = ("get", "owns", "promise", "status")  # the calls that change nothing
MISS_CHARS_MAX = 200

Record = Callable[[str, dict[str, Any]], None]  # writes an event's `f` and `value` into the history


class Missed(Exception):  # noqa: N818 - says what happened
    """The scene has not produced its situation, and accuses nobody. Any RaftstoreError or TimeoutError says so too."""


class Broken(Exception):  # noqa: N818 - says what happened
    """A rule is broken. That ends the scene, because its later steps would only report consequences."""


class Call(NamedTuple):
    """A call of the store, as the report draws it. The fields are those of a completion in the history."""

    f: str
    node: str
    type: str = "ok"
    value: Mapping[str, Any] | None = None


class _Step(NamedTuple):
    text: str
    about: str | None
    take: Take
    is_idle: bool  # whether it has certainly changed nothing


@dataclass
class Transcript:
    """The steps of all takes. One scene may find that a call of another has broken a rule."""

    began_s: float = field(default_factory=time.monotonic)  # Their times count from here.
    steps: list[_Step] = field(default_factory=list)


class Take:
    """One attempt at a scene. It remembers its steps, so that a failure can show them."""

    def __init__(self, scene: str, record: Record, transcript: Transcript | None = None) -> None:
        self._scene = scene
        self._record = record
        self._transcript = transcript or Transcript()

    def step(self, text: str, about: str | None = None, began_s: float | None = None, call: Call | None = None) -> None:
        """Record a call with its answer, or a fault.

        `about` is the id of the session, unless the step concerns all. `began_s` is the `time.monotonic()` of the call.
        """
        now_s = time.monotonic()
        zero_s = self._transcript.began_s
        line = f"{(began_s or now_s) - zero_s:.3f} to {now_s - zero_s:.3f} s  {text}"
        is_idle = call is not None and (call.f in QUESTIONS or call.type == "fail")
        self._transcript.steps.append(_Step(line, about, self, is_idle))
        drawn = {"session_id": about, "lasted_ns": round((now_s - (began_s or now_s)) * 1e9)}
        self._record("step", {"scene": self._scene, "text": line, **drawn, "drawn_as": call and call._asdict()})

    def judge(self, rule: Rule, holds: bool, otherwise: str, about: str | None = None) -> None:
        """Record one trial of a rule. Unless it `holds`, record `otherwise` with the last steps, and raise Broken.

        Call this only if the rule could have failed here. With `about`, the steps of other sessions are not shown.
        """
        trial = {"scene": self._scene, "rule": rule.name, "broken": "", "steps": []}
        if holds:
            self._record("trial", trial)
            return
        own = (step.about for step in reversed(self._transcript.steps) if step.take is self)
        session_id = about or next(filter(None, own), None)
        self._record(
            "trial", {**trial, "broken": otherwise, "steps": self._last_steps(about), "session_id": session_id}
        )
        raise Broken(otherwise)

    def _last_steps(self, about: str | None) -> list[str]:
        """Return the last steps about a session, its earlier changes, and the faults of this take."""
        steps = self._transcript.steps
        if about is None:
            return [step.text for step in steps if step.take is self][-STEPS_SHOWN:]
        calls = [step for step in steps if step.about == about]
        calls[:-STEPS_SHOWN] = [step for step in calls[:-STEPS_SHOWN] if not step.is_idle][-CHANGES_SHOWN:]
        faults = [step for step in steps if step.about is None and step.take is self][-STEPS_SHOWN:]
        return [step.text for step in steps if step in calls or step in faults]


class Turn(Enum):
    """When a scene is played."""

    FIRST = auto()  # alone and before all others, which a defect that it convicts could make unplayable
    SHARED = auto()  # side by side with the others of its kind
    ALONE = auto()  # It disturbs other scenes.
    LAST = auto()  # once, even after an error, and without waiting for the cluster


@dataclass(frozen=True)
class Scene[Stage]:
    """A script that produces the situation of some rules. It undoes its faults however it ends."""

    play: Callable[[Stage, Take], Awaitable[None]]
    rules: Sequence[Rule]  # those that it exists for. It may try others on its way.
    needs: Sequence[str] = ()  # kinds of faults, or whatever else a run may lack
    turn: Turn = Turn.SHARED
    place: str = ""  # names its cluster, if the run has several

    @property
    def name(self) -> str:
        return f"{self.play.__name__} ({self.place})" if self.place else self.play.__name__


def select[Stage](
    scenes: Iterable[Scene[Stage]], why_not: Callable[[Scene[Stage]], str]
) -> tuple[list[Scene[Stage]], dict[str, str]]:
    """Return the scenes that a run can play, and the reason for each rule that none of them exists for."""
    reasons = [(scene, why_not(scene)) for scene in scenes]
    chosen = [scene for scene, why in reasons if not why]
    due = {rule for scene in chosen for rule in scene.rules}
    return chosen, {rule.name: why for scene, why in reversed(reasons) for rule in scene.rules if rule not in due}


def announce[Stage](scenes: Iterable[Scene[Stage]], left_out: Mapping[str, str], record: Record) -> None:
    """Record which scenes are due, so that one that is never played counts as missed."""
    due = {scene.name: [rule.name for rule in scene.rules] for scene in scenes}
    record("plan", {"scenes": due, "left_out": dict(left_out)})


async def play[Stage](
    scenes: Sequence[Scene[Stage]],
    stage: Stage,
    settle: Callable[[], Awaitable[None]],
    record: Record,
    began_s: float | None = None,
) -> None:
    """Play the scenes by their turns, and otherwise in their order.

    Call `announce` first. `settle` waits until the cluster serves, and runs before each take, or once for takes
    that begin together. Its errors end the opening. If the run has a timeline, `began_s` is the `time.monotonic()` at
    which that begins, so that the steps have the same times.
    """
    transcript = Transcript(time.monotonic() if began_s is None else began_s)

    async def take_of(scene: Scene[Stage]) -> str:
        missed = await _one_take(scene, stage, Take(scene.name, record, transcript))
        if not missed:
            record("scene", {"scene": scene.name, "missed": ""})
        return missed

    async def insist(scene: Scene[Stage], missed: str) -> None:
        for _ in range(TAKES_MAX - 1):
            if not missed:
                return
            await asyncio.sleep(RETAKE_PAUSE_S)
            await settle()
            missed = await take_of(scene)
        if missed:
            record("scene", {"scene": scene.name, "missed": missed})

    def at(turn: Turn) -> list[Scene[Stage]]:
        return [scene for scene in scenes if scene.turn is turn]

    async def one_by_one(turn: Turn) -> None:
        for scene in at(turn):
            await settle()
            await insist(scene, await take_of(scene))

    try:
        await one_by_one(Turn.FIRST)
        shared = at(Turn.SHARED)
        await settle()
        for scene, missed in zip(shared, await together(*map(take_of, shared)), strict=True):
            await insist(scene, missed)  # alone, because the load of the others may have been the cause
        await one_by_one(Turn.ALONE)
    finally:
        for scene in at(Turn.LAST):
            missed = await _one_take(scene, stage, Take(scene.name, record, transcript))
            record("scene", {"scene": scene.name, "missed": missed})


async def _one_take[Stage](scene: Scene[Stage], stage: Stage, take: Take) -> str:
    """Return why the take has missed, or an empty string."""
    try:
        async with asyncio.timeout(TAKE_WAIT_S):
            await scene.play(stage, take)
    except Broken:
        return ""
    except (Missed, RaftstoreError, TimeoutError) as problem:
        why = str(problem)[:MISS_CHARS_MAX] or "it took too long"
        take.step(f"the scene has missed: {why}")
        return why
    return ""


async def together(*works: Awaitable[Any]) -> list[Any]:
    """Run these at once and to their ends, and return their results.

    Unlike a task group, this cancels nothing after an error, so one broken rule does not hide another. It then raises
    the weightiest error: an unexpected one, else Broken, else a miss.
    """
    tasks = [asyncio.ensure_future(work) for work in works]
    await asyncio.gather(*tasks, return_exceptions=True)
    if errors := [error for task in tasks if (error := task.exception())]:  # A result may be an exception too.
        raise min(errors, key=_lightness)
    return [task.result() for task in tasks]


def _lightness(error: BaseException) -> int:
    if isinstance(error, Missed | RaftstoreError | TimeoutError):
        return 2
    return 1 if isinstance(error, Broken) else 0
