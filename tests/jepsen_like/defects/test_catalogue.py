"""Each rule has a scene and a planted defect, and a user can load a defect by its name."""

import pytest
from click.testing import CliRunner

from jepsen_like.cli import BAD_ARGUMENTS, main
from jepsen_like.convictions import DEFECTS
from jepsen_like.defects.handles import HANDLE_DEFECTS
from jepsen_like.defects.store import STORE_DEFECTS
from jepsen_like.opening.store.script import SCENES
from jepsen_like.rules.handles import HANDLE_RULES
from jepsen_like.rules.store import STORE_RULES
from jepsen_like.runner import Plan


@pytest.mark.parametrize(("rules", "defects"), [(STORE_RULES, STORE_DEFECTS), (HANDLE_RULES, HANDLE_DEFECTS)])
def test_each_rule_has_a_defect(rules, defects):
    assert rules and {defect.rule for defect in defects.values()} == set(rules)


def test_each_rule_of_the_store_has_a_scene():
    assert {rule for scene in SCENES for rule in scene.rules} == set(STORE_RULES)


def test_no_name_has_two_meanings():
    for name in STORE_DEFECTS.keys() & HANDLE_DEFECTS.keys():
        assert STORE_DEFECTS[name].plant is HANDLE_DEFECTS[name].plant
    assert len({rule.name for rule in STORE_RULES + HANDLE_RULES}) == len(STORE_RULES + HANDLE_RULES)


@pytest.mark.slow
def test_each_defect_still_fits_the_source():
    for defect in DEFECTS:
        with defect.plant():  # This raises if the words that it replaces are gone.
            assert defect.what_is_wrong.endswith(".")


def test_a_defect_is_listed_with_the_command_that_shows_it():
    assert CliRunner().invoke(main, ["defects", "log-never-synced"]).output.splitlines() == [
        "log-never-synced breaks the rule synced. The log is written but never fsynced.",
        "    python -m jepsen_like test --nodes 3 --nemesis none --time-limit 1 --defect log-never-synced",
    ]


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["defects", "log-never-sinked"], "no defect 'log-never-sinked'"),
        (["test", "--defect", "log-never-sinked"], "`jepsen_like defects` lists them"),
        (["workers", "--defect", "log-never-synced"], "this command has no defect"),
        (["test", "--hosts", "loopback", "--stock", "--defect", "log-never-synced"], "cannot go with --stock"),
    ],
)
def test_a_defect_that_cannot_be_planted_is_refused(arguments, said):
    found = CliRunner().invoke(main, arguments)
    assert found.exit_code == BAD_ARGUMENTS and said in found.output


def test_the_replay_line_keeps_the_defect():
    assert Plan(opening=True, defect="silent-transfer").replay_line().endswith("deny --defect silent-transfer")
    assert Plan(opening=False).replay_line().endswith("deny --no-opening")
