"""Each rule of handles has a row and a scene."""

from jepsen_like.opening.handles.opening import SCENES
from jepsen_like.rules.handles import HANDLE_RULES


def test_each_rule_fits_into_its_row():
    assert [rule.name for rule in HANDLE_RULES if len(rule.text) > 66] == []


def test_each_rule_has_a_scene():
    assert {rule for scene in SCENES for rule in scene.rules} == set(HANDLE_RULES)


def test_no_two_scenes_share_a_name():
    assert len({scene.name for scene in SCENES}) == len(SCENES)
