"""Lets a test act between the steps of a call that the node's driver runs."""

from raftstore.node.calls.call import Other


def before(monkeypatch, kind_of_call, kind_of_wait, hook):
    """Await `hook(call)` before each such wait of each such call."""
    _intercept(monkeypatch, kind_of_call, kind_of_wait, hook, None)


def after(monkeypatch, kind_of_call, kind_of_wait, hook):
    """Await `hook(call)` when such a wait has succeeded, before the call continues."""
    _intercept(monkeypatch, kind_of_call, kind_of_wait, None, hook)


def _intercept(monkeypatch, kind_of_call, kind_of_wait, first, last):
    attempt = kind_of_call.attempt

    def intercepted(call):
        steps, outcome = attempt(call), None
        while True:
            try:
                wait = steps.throw(outcome) if isinstance(outcome, BaseException) else steps.send(outcome)
            except StopIteration as end:
                return end.value
            try:
                if first is not None and isinstance(wait, kind_of_wait):
                    yield Other(first(call))
                outcome = yield wait
                if last is not None and isinstance(wait, kind_of_wait):
                    yield Other(last(call))
            except GeneratorExit:
                raise
            except BaseException as problem:
                outcome = problem

    monkeypatch.setattr(kind_of_call, "attempt", intercepted)
