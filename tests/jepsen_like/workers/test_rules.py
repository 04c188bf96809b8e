"""Each rule of handles has a row, a scene and a planted defect."""

import pytest

from jepsen_like.defects.handles import HANDLE_DEFECTS
from jepsen_like.opening.handles.opening import SCENES
from jepsen_like.rules.handles import HANDLE_RULES
from jepsen_like.rules.store import STORE_RULES


def test_no_two_rules_share_a_name():
    names = [rule.name for rule in (*HANDLE_RULES, *STORE_RULES)]
    assert len(set(names)) == len(names)


def test_each_rule_fits_into_its_row():
    assert [rule.name for rule in HANDLE_RULES if len(rule.text) > 66] == []


def test_each_rule_has_a_scene():
    assert {rule for scene in SCENES for rule in scene.rules} == set(HANDLE_RULES)


def test_no_two_scenes_share_a_name():
    assert len({scene.name for scene in SCENES}) == len(SCENES)


def test_each_rule_has_a_defect():
    assert {defect.rule for defect in HANDLE_DEFECTS.values()} == set(HANDLE_RULES)


@pytest.mark.plain
@pytest.mark.parametrize("name", HANDLE_DEFECTS)
def test_each_defect_still_fits_the_source(name):
    try:
        with HANDLE_DEFECTS[name].plant():
            pass
    except LookupError as problem:
        pytest.fail(str(problem))
