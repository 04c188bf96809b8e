"""Durations as people type them and as the commands print them."""

from fractions import Fraction

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftstore.system.durations import TIME_CHARS_MAX, format_duration, format_exact_duration, parse_duration
from tests.support.constants import draw_constants_from

draw_constants_from("raftstore/system/durations.py")

seeded = settings(derandomize=True, database=None, deadline=None, max_examples=200)

READ = {
    0: ["0s", "0 ms"],
    Fraction(1, 4): ["250us", "250 µs", "0.25ms"],
    1_250: ["1250ms", "1,250 ms", "1.25s", "1s 250ms"],
    5_000: ["5s", "5S", " 5 s\n", "5\u00a0s", "\ufeff5s\u200b", "5 seconds", "PT5S"],
    3_504_000: ["58.4 min", "in 58.4 min"],
    5_400_000: ["1h30m", "1h 30min", "1.5h", "90min", "90m", "1 hour and 30 minutes", "1 h, 30 min", "PT1H30M"],
    604_800_000: ["7d", "7 days", "1w", "P1W", "P6DT24H"],
}
REFUSED = {
    "is not a duration": ["", "s", "nan", "inf", "infs", "1e999", "1:30", "1h30", "1.2.3s", "5 x", "P", "P1DT"],
    "is negative": ["-5", "-5s", "\u22125s", "-.5h"],
    "The comma": ["1,5h", "1,500 s", "0,500 ms", "1,5"],
    "Months and years": ["1M", "2 months", "1y", "P1M", "P1Y2D"],
    "each unit once": ["1h1h", "30m1h"],
    f"at most {TIME_CHARS_MAX}": ["9" * 5_000 + "s"],
}


@pytest.mark.parametrize(("ms", "texts"), READ.items())
def test_the_usual_forms_are_parsed(ms, texts):
    assert {text: parse_duration(text) for text in texts} == dict.fromkeys(texts, ms)


@pytest.mark.parametrize(("said", "texts"), REFUSED.items())
def test_nothing_is_guessed(said, texts):
    for text in texts:
        with pytest.raises(ValueError, match=said):
            parse_duration(text, "s")


@pytest.mark.parametrize("text", ["5", "5.", ".5", "+5", "1e2", "5E-2", "1_000", " 5 "])
def test_a_bare_number_is_parsed_like_a_float_if_there_is_a_unit(text):
    assert parse_duration(text, "s") == parse_duration(text, "ms") * 1000 == round(float(text) * 1000)
    with pytest.raises(ValueError, match="has no unit"):
        parse_duration(text)


@seeded
@given(st.integers(0, 10**6) | st.integers(0, 10**12))
def test_printed_durations_parse_back(ms):
    assert parse_duration(format_exact_duration(ms)) == ms
    assert abs(parse_duration(format_duration(ms)) - ms) <= ms / 10
