"""What two successive surveys of a hook's VPN call for, and how its list is read."""

import pytest

from raftstore.hook.comparison import LIST_LINES_MAX, NOTHING, Kind, Survey, compare, parse_list
from tests.hook.rig import LAPTOP, PHONE


def survey(*connections, bound=None, epoch=1, is_held=True, is_spared=False):
    """All of it is about alice."""
    listed = parse_list("".join(f"{connection} alice\n" for connection in connections).encode() + b"end\n")
    attached = {"alice": (epoch, bound)} if bound else {}
    return Survey(listed, attached, set(attached) if is_held else set(), {"alice"} if is_spared else set())


SERVED = survey("up 1", bound=PHONE)
STRAY = survey("up 1")
DEPARTED = survey(bound=PHONE)
TWICE = survey("up 1", "up 2", bound=PHONE)


@pytest.mark.parametrize(
    ("both", "kind"),
    [
        (SERVED, None),
        (STRAY, Kind.STRAY),
        (survey("up 1", "login 2"), Kind.STRAY),
        (survey("up 1", bound=PHONE, is_held=False), Kind.STRAY),
        (survey("login 1"), None),
        (DEPARTED, Kind.DEPARTED),
        (survey(bound=PHONE, is_held=False), Kind.DEPARTED),
        (survey("login 1", bound=PHONE), None),
        (TWICE, Kind.DOUBLED),
        (survey("up 1", "up 1", "login 2", bound=PHONE), None),
    ],
)
def test_a_state_that_lasts(both, kind):
    assert compare(both, both) == ([(kind, "alice")] if kind else [])
    assert compare(both, both._replace(spared={"alice"})) == []


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (STRAY, NOTHING),
        (STRAY, SERVED),
        (STRAY, survey("up 2")),
        (STRAY, survey("login 1")),
        (STRAY, survey("up 1", is_spared=True)),
        (DEPARTED, NOTHING),
        (DEPARTED, SERVED),
        (DEPARTED, survey(bound=LAPTOP)),
        (DEPARTED, survey(bound=PHONE, epoch=2)),
        (DEPARTED, survey(bound=PHONE, is_spared=True)),
    ],
)
def test_a_difference_that_only_one_list_shows_is_none(one, other):
    assert compare(one, other) == compare(other, one) == []


def test_two_connections_count_as_lasting_only_if_they_are_the_same():
    assert compare(TWICE, survey("up 2", "up 3", bound=PHONE)) == [(Kind.REPLACED, "alice")]
    assert compare(TWICE, survey("up 1", "up 2", "up 3", bound=PHONE)) == [(Kind.DOUBLED, "alice")]


def test_a_name_is_the_rest_of_its_line():
    listed = parse_list(b"up 1 alice smith \r\n\r\nup 2 end\nup 3 Zo\xeb\nlogin 4 a\xe2\x80\xa8b\nend\r\n\n")
    assert listed == ({"alice smith ": {"1"}, "end": {"2"}, "Zo\ufffd": {"3"}}, {"a\u2028b"})


@pytest.mark.parametrize(
    ("output", "words"),
    [
        (b"", "cut off"),
        (b"up 1 alice\nup 2 b", "cut off"),
        (b"up 1 alice\nend\nend\n", "line 2 is neither"),
        (b"up alice\nend\n", "line 1 is neither"),
        (b"up  1 alice\nend\n", "line 1 is neither"),
        pytest.param(b"up 1 " + b"a" * 2_000 + b"\nend\n", "1,024 bytes", id="long-line"),
        pytest.param(b"up 1 a\n" * (LIST_LINES_MAX + 1) + b"end\n", "100,000 connections", id="many-lines"),
    ],
)
def test_a_doubtful_list_is_refused_as_a_whole(output, words):
    with pytest.raises(ValueError, match=words):
        parse_list(output)
