"""Shows the recorders each wait of a call that the node's driver runs, and how that wait has ended."""

from collections.abc import Callable
from typing import Any

from raftstore.node.calls.call import Call, Steps, Wait

type Ended = Callable[[Any], object]  # gets the result of a wait, or its error
type Watcher = Callable[[Wait], Ended | None]


def watch(call: Call[Any], watcher: Watcher) -> None:
    """Call `watcher` before each wait, and what it returns when the call continues."""
    attempt = call.attempt
    call.attempt = lambda: _watched(attempt(), watcher)  # type: ignore[method-assign]


def _watched[T](steps: Steps[T], watcher: Watcher) -> Steps[T]:
    outcome = None
    while True:
        try:
            wait = steps.throw(outcome) if isinstance(outcome, BaseException) else steps.send(outcome)
        except StopIteration as end:
            result: T = end.value
            return result
        ended = watcher(wait)
        try:
            outcome = yield wait
        except GeneratorExit:  # The process has died.
            raise
        except BaseException as problem:
            outcome = problem
        if ended is not None:
            ended(outcome)
