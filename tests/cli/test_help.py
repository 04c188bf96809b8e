"""The help pages list commands by task, with the most common ones first."""

import re

import pytest

from raftstore.cli.main import main
from raftstore.cli.wireguard.commands import wireguard
from tests.support.fake_cluster import cli


def sections_of(*words):
    """Return the commands that a help page lists, by their heading."""
    found = re.findall(r"^(\S.*):\n((?:  .*\n)+)", cli(*words, "--help").stdout, re.MULTILINE)
    listed = {heading: re.findall(r"^  ([a-z][\w-]*)  ", rows, re.MULTILINE) for heading, rows in found}
    return {heading: names for heading, names in listed.items() if names}


@pytest.mark.parametrize(("words", "group", "first"), [((), main, "status"), (("wireguard",), wireguard, "add")])
def test_each_command_is_listed_once_under_a_task(words, group, first):
    sections = sections_of(*words)
    listed = [name for names in sections.values() for name in names]
    assert sorted(listed) == sorted(group.commands)
    assert listed[0] == first
    assert len(sections) > 2 and "Other commands" not in sections


def test_the_first_page_shows_how_to_add_a_client_before_the_details():
    text = cli("--help").stdout
    assert text.index("raftstore wireguard add") < text.index("session migrate") < text.index("Exit status")


@pytest.mark.parametrize("words", [(), ("wireguard",)])
def test_no_summary_is_truncated(words):
    assert not re.findall(r"^  [a-z][\w-]*  .*\.\.\.$", cli(*words, "--help").stdout, re.MULTILINE)


def test_sessions_come_before_wireguard():
    everyday = sections_of()["Everyday use"]
    assert everyday[:2] == ["status", "session"] and "wireguard" in everyday
    text = cli("--help").stdout
    assert text.index("raftstore session") < text.index("raftstore wireguard")
