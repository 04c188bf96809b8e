"""Times as people type them and as the commands print them, in several zones."""

import logging
import re
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo, available_timezones

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftstore.ownership.events import time_of
from raftstore.service.logs import TextFormatter
from raftstore.system.times import ABBREVIATIONS, format_time, format_timestamp, parse_coming_time, parse_time
from tests.support.constants import draw_constants_from
from tests.support.zones import local_zone

draw_constants_from("raftstore/system/times.py")

seeded = settings(derandomize=True, database=None, deadline=None, max_examples=40)


def utc(text):
    return round(datetime.fromisoformat(text).replace(tzinfo=UTC).timestamp() * 1000)


NOW_MS = utc("2026-12-17 23:30")  # In Berlin the next day has begun.
READ_IN_BERLIN = {
    "2026-12-17 02:12": [
        *("2026-12-17 03:12", "2026-12-17 3:12", "2026/12/17 03:12", "2026-12-17, 3:12 AM", "20261217,0312"),
        *("yesterday 03:12", "Yesterday at 3:12", " 2026-12-17\u00a0 03:12\u200b\n", "2026\u201112\u201117 03:12"),
        *("2026-12-17 03:12:00 CET", "2026-12-17 02:12:00 UTC", "2026-12-17 05:12:00 +03", "2026-12-17 03:12 GMT+1"),
        *("2026-12-17 11:12 JST", "2026-12-17 07:42 Asia/Kolkata", "02:12 utc", "yesterday 03:12 CET"),
        *("2026-12-17T02:12Z", "2026-12-17T03:12:00.000+01:00", "20261217T031200+0100", "2026-W51-4T03:12"),
        *("1797473520", "@1797473520", "1797473520000", "@1797473520000", "21h18m", "21.3 hours ago"),
    ],
    "2026-12-17 02:12:00.250": ["2026-12-17 03:12:00,250", "2026-12-17 03:12:00.25 CET", "@1797473520.25"],
    "2026-12-17 23:00": ["today", "00:00", "12:00 am", "2026-12-18", "20261218", "2026-12-17T24:00", "30 min ago"],
    "2026-12-16 23:00": ["yesterday", "2026-12-17T00"],
    "2026-12-17 23:30": ["now", "NOW", "0s", "0 s ago"],
    "2026-12-17 23:35": ["in 5 min"],
    "2026-10-25 00:30": ["2026-10-25 02:30 CEST", "2026-10-25 02:30 +02:00"],
    "2026-10-25 01:30": ["2026-10-25 02:30 CET", "2026-10-25 02:30 +01:00"],
}
REFUSED_IN_BERLIN = {
    "Write a colon": ["04.58", "2026-12-26 04.58", "2026-12-26 04-58", "2026-12-26T04,58", "2026-12-26 04h58"],
    "write the year first": ["01/02/2026", "1.2.2026", "01-02-2026 03:12", "1/2"],
    "10 digits for seconds": ["202612170312", "20261217031200", "@17974735200"],
    "is not a time. Write it like": [
        *("", "noon", "nan", "inf", "-2h", "5", "ago", "in 2h ago", "2026-12-17+01:00", "2026-12-17 03:12.5"),
        "2026-12-17 03 pm",
    ],
    "valid date or time": ["2026-02-30", "999999d", "0000-01-01", "9999-12-31 24:00", "03:12 +25"],
    "valid time of day": ["25:00", "24:01", "03:60"],
    "only the hours 1 to 12": ["13:00 pm"],
    "several meanings": ["03:12 IST", "03:12 CST", "03:12 PST", "03:12 BST", "03:12 XYZ"],
    "is unknown on this machine": ["03:12 Europe/Atlantis", "03:12 Europe/"],
    "the local zone is CEST then": ["2026-07-01 03:12 CET"],
    "happened twice, because the clocks were set back. Give it the offset +02:00 (CEST) for the first time, or "
    "+01:00 (CET) for the second": ["2026-10-25 02:30", "2026-10-25 02:00 Europe/Berlin"],
    "never happened, because the clocks were set forward. Give it the offset +01:00 (CET) from before the change, or "
    "+02:00 (CEST) from after it": ["2026-03-29 02:30", "2026-03-29 02:30 CET", "2026-03-29 02:00 Europe/Berlin"],
    "at most 100": ["1" * 5_000],
}
# Each zone has a moment at which its clocks changed, if they ever did.
ZONES = {
    "UTC": "2026-01-01",
    "Europe/Berlin": "2026-10-25 01:00",
    "Europe/Dublin": "2026-10-25 01:00",  # Its winter is the exception, and IST has several meanings.
    "Europe/Istanbul": "2016-03-27 01:00",  # It is called "+03" today.
    "Europe/Moscow": "2014-10-25 22:00",  # MSK was set back and stayed MSK.
    "America/Chicago": "2026-11-01 07:00",
    "America/Santiago": "2026-09-06 04:00",  # Its clocks change at midnight.
    "Asia/Kathmandu": "1985-12-31 18:30",
    "Australia/Lord_Howe": "2026-04-04 15:00",  # by half an hour
    "Pacific/Apia": "2011-12-30 10:00",  # by a whole day
    "UTC+3": "2026-01-01",  # For POSIX this is called UTC, and is three hours behind it.
}


@pytest.mark.parametrize(("moment", "texts"), READ_IN_BERLIN.items())
def test_the_usual_forms_are_parsed(moment, texts):
    with local_zone("Europe/Berlin"):
        assert {text: parse_time(text, NOW_MS) for text in texts} == dict.fromkeys(texts, utc(moment))


@pytest.mark.parametrize(("said", "texts"), REFUSED_IN_BERLIN.items())
def test_nothing_is_guessed(said, texts):
    with local_zone("Europe/Berlin"):
        for text in texts:
            with pytest.raises(ValueError, match=re.escape(said)):
                parse_time(text, NOW_MS)


@pytest.mark.parametrize(
    ("zone", "text", "moment"),
    [
        ("Asia/Kolkata", "2026-07-01 12:00 IST", "2026-07-01 06:30"),
        ("Europe/Dublin", "2026-07-01 12:00 IST", "2026-07-01 11:00"),
        ("Europe/London", "2026-07-01 12:00 GMT", "2026-07-01 12:00"),
        ("UTC", "2026-07-01 12:00 CEST", "2026-07-01 10:00"),
        ("America/Santiago", "2026-09-06", "2026-09-06 04:00"),  # This day had no 00:00.
        ("America/Havana", "2026-11-01", "2026-11-01 04:00"),  # This day had two.
    ],
)
def test_the_local_zone_decides_where_it_can(zone, text, moment):
    with local_zone(zone):
        assert parse_time(text, NOW_MS) == utc(moment)


def test_each_known_abbreviation_has_one_meaning_in_the_zone_database():
    meanings = {}
    for zone in map(ZoneInfo, available_timezones()):
        for month in (1, 7):
            moment = datetime(2025, month, 15, tzinfo=zone)
            meanings.setdefault(moment.tzname().upper(), set()).add(moment.isoformat()[-6:])
    known = {name: {offset} for offset, names in ABBREVIATIONS.items() for name in names}
    assert {name: meanings[name] for name in known} == known


@pytest.mark.slow
@pytest.mark.parametrize("zone", ZONES)
@seeded
@given(ms=st.integers(0, 2**42))
def test_printed_times_parse_back(zone, ms):
    record = logging.makeLogRecord({"created": (ms + 0.5) / 1000})
    with local_zone(zone):
        printed = [format_time(ms), format_timestamp(ms), time_of(ms), TextFormatter().formatTime(record)]
        assert {text: parse_time(text, NOW_MS) for text in printed} == dict.fromkeys(printed, ms)
        assert parse_time(format_time(ms, "seconds"), NOW_MS) == ms // 1000 * 1000


@pytest.mark.parametrize("zone", ZONES)
def test_a_time_without_a_zone_is_parsed_correctly_or_reported_as_ambiguous(zone):
    moments = [utc(ZONES[zone]) + minutes * 60_000 for minutes in range(-120, 120, 5)]
    with local_zone(zone):
        clocks = [format_time(ms).rpartition(" ")[0] for ms in moments]
        for ms, clock in zip(moments, clocks, strict=True):
            assert parse_time(format_time(ms), NOW_MS) == ms
            if clocks.count(clock) > 1:
                with pytest.raises(ValueError, match="happened twice"):
                    parse_time(clock, NOW_MS)
            else:
                assert parse_time(clock, NOW_MS) == ms


@seeded
@given(
    seconds=st.integers(0, 2**31),
    day=st.sampled_from(["%Y-%m-%d", "%Y%m%d", "%G-W%V-%u", "%GW%V%u"]),
    between=st.sampled_from("T t_/-"),
    clock=st.sampled_from(["%H", "%H%M", "%H:%M", "%H%M%S", "%H:%M:%S", "%H:%M:%S.250000", "%H:%M:%S,5"]),
    zone=st.sampled_from(["", "Z", "+03", "-0330", "+05:45"]),
)
def test_iso_8601_is_interpreted_as_python_does(seconds, day, between, clock, zone):
    text = (datetime(1970, 1, 1) + timedelta(seconds=seconds)).strftime(f"{day}{between}{clock}{zone}")
    with local_zone("Asia/Tokyo"):
        assert parse_time(text, NOW_MS) == round(datetime.fromisoformat(text).timestamp() * 1000)


def test_an_out_of_range_time_is_printed_as_a_dash():
    assert {format_time(ms) for ms in (2**53, -(2**53), 10**400)} == {"-"}


@pytest.mark.parametrize("text", ["1d", "in 1 day", " 24\u00a0h", "tomorrow 23:30", "2026-12-18T23:30Z"])
def test_a_future_time_counts_forward(text):
    with local_zone("UTC"):
        assert parse_coming_time(text, NOW_MS) == utc("2026-12-18 23:30")


@pytest.mark.parametrize(
    ("text", "said"), [("30", '"30d"'), ("1 month", "no fixed length"), ("1/2/2027", "year first")]
)
def test_a_future_time_is_not_guessed(text, said):
    with pytest.raises(ValueError, match=said):
        parse_coming_time(text, NOW_MS)
