"""The severities of events. tests/test_source.py checks that each kind has one."""

from raftstore.protocol.event_kinds import LASTS_UNTIL, SEVERITIES, Severity, severity_of


def test_the_end_of_a_condition_is_good_news():
    assert {SEVERITIES[end] for end in LASTS_UNTIL.values() if end} == {Severity.INFO}


def test_a_kind_from_a_later_release_is_not_hidden_and_does_not_page():
    assert severity_of("NOT_INVENTED_YET") is Severity.TICKET
