"""Each rule of handles has a row and a scene."""

from dataclasses import fields

from jepsen_like.opening.handles.opening import SCENES
from jepsen_like.rules.handles import HANDLE_RULES
from raftstore.config.tables import SessionsTable


def test_each_rule_fits_into_its_row():
    assert [rule.name for rule in HANDLE_RULES if len(rule.text) > 66] == []


def test_each_rule_has_a_scene():
    assert {rule for scene in SCENES for rule in scene.rules} == set(HANDLE_RULES)


def test_no_two_scenes_share_a_name():
    assert len({scene.name for scene in SCENES}) == len(SCENES)


def test_a_rule_names_each_setting_of_sessions():
    words = {word.strip(".,") for rule in HANDLE_RULES for word in rule.text.split()}
    assert {setting.name for setting in fields(SessionsTable)} - words == set()


def test_only_the_rule_of_paused_workers_is_not_tried_with_an_embedded_host():
    tried = {rule for scene in SCENES if scene.place != "workers" for rule in scene.rules}
    assert [rule.name for rule in HANDLE_RULES if rule not in tried] == ["paused-worker"]
