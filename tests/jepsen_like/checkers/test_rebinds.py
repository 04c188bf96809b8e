"""The checker of rebinds convicts each wrong history, and passes its nearest right one."""

import pytest

from jepsen_like.checkers import rebinds
from jepsen_like.checkers.rebinds import AFTER_THE_END, OUT_OF_ORDER, REPLACED, WRONG_OUTCOME
from tests.jepsen_like.checkers.short_histories import linked
from tests.jepsen_like.exemptions.events import birth, call, ended, ended_at_node, flat, handle, of_handle, transition
from tests.jepsen_like.reference import MS


def rebind(ms, binding, outcome="ok", **more):
    usual = {"was_live": True, "shows": binding, "until": 50 * MS}
    return of_handle(ms, "host_rebind", binding=binding, outcome=outcome, **usual | more)


def rebound(ms, version, binding):
    return transition(ms, version, "Rebound", "rebind", detail=binding)


REPLACED_AT_30 = [rebind(10, "a"), rebound(20, 2, "a"), ended_at_node(30), ended(31, "REPLACED")]


@pytest.mark.parametrize(
    ("events", "found"),
    [
        ([rebind(10, "a"), rebound(20, 2, "a")], []),
        ([rebind(10, "a", shows="b"), rebind(11, "b"), rebound(20, 2, "b")], []),
        ([rebind(10, "a", "info"), rebound(90, 2, "a")], []),
        ([rebind(10, "a")], [WRONG_OUTCOME]),
        ([rebind(10, "a"), rebound(90, 2, "a")], [WRONG_OUTCOME]),
        ([rebind(10, "a"), rebind(11, "b", shows="a"), rebound(20, 2, "a")], [WRONG_OUTCOME]),
        ([rebind(10, "a", "fail"), rebound(20, 2, "a")], [WRONG_OUTCOME]),
        ([rebind(10, "a"), rebind(11, "b"), rebound(20, 2, "b"), rebound(21, 3, "a")], [OUT_OF_ORDER]),
        ([rebind(10, "a"), rebound(20, 2, "a"), rebound(21, 3, "a")], [OUT_OF_ORDER]),
        ([rebind(10, "a", was_live=False), rebound(20, 2, "a")], [AFTER_THE_END]),
        ([rebind(10, "a"), handle(15, "second", 2), rebound(20, 3, "a")], [AFTER_THE_END]),
        ([*REPLACED_AT_30, call(25, "reconnect", "ok")], []),
        ([*REPLACED_AT_30, call(5, "reconnect", "info")], []),
        ([*REPLACED_AT_30, call(5, "reconnect", "ok")], [REPLACED]),
        ([*REPLACED_AT_30, call(35, "reconnect", "ok")], [REPLACED]),
    ],
)
def test_verdicts(events, found):
    verdict = rebinds.check(linked(*flat((birth(), handle(), *events))), {})
    assert [kind.what for kind in verdict.kinds] == found
    assert verdict.valid is (not found)
