"""The lists of releases agree with each other. They are in numeric order, in which 0.10.0 follows 0.9.0."""

import re

from raftstore import __version__
from tests.released.releases import FORMAT_1, RELEASES
from tests.released.trees import ROOT


def as_numbers(version):
    return tuple(map(int, version.split(".")))


def table_of_releases():
    """Return the version and the commit in each row. The version in development has no commit."""
    page = (ROOT / "docs/reference/older-releases.md").read_text()
    return re.findall(r"^\| (\d+\.\d+\.\d+) \| (?:`(\w+)` )?\| \d+ \|$", page, re.MULTILINE)


def test_the_table_names_the_commits_that_are_tested():
    listed = [commit for _, commit in table_of_releases() if commit]
    assert [FORMAT_1.commit, *listed] == [release.commit for release in RELEASES]


def test_the_table_ascends_to_the_current_version():
    versions = [version for version, _ in table_of_releases()]
    assert versions == sorted(set(versions), key=as_numbers)
    assert versions[-1] == __version__


def test_the_changelog_has_sections_for_the_two_newest_releases():
    sections = re.findall(r"^## (\d+\.\d+\.\d+)", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)
    assert sections == [version for version, _ in reversed(table_of_releases()[-2:])]
