"""All options that take a time or a duration use the same few types."""

import re

import click
import pytest

from jepsen_like.cli import main as jepsen_like
from jepsen_like.commands import timing_option
from raftstore.cli.main import COMMANDS
from raftstore.system.time_options import ComingTime, Duration, PastTime

ABOUT_TIME = re.compile(
    r"time|ttl|second|minute|hour|day|since|until|before|wait|delay|interval|every|period|deadline|keepalive|rtt"
    r"|duration|expir|\b(at|in|for|age|m?s)\b",
    re.IGNORECASE,
)


def options_of(command):
    yield from (each for each in command.params if isinstance(each, click.Option) and not each.is_flag)
    for inner in getattr(command, "commands", {}).values():
        yield from options_of(inner)


def every_option():
    return [option for command in (jepsen_like, *(each.load() for each in COMMANDS)) for option in options_of(command)]


def is_about_time(option):
    """Decide by the option's names, or by the first words of its help."""
    words = [*option.opts, option.name.replace("_", " "), option.metavar or ""]
    return bool(ABOUT_TIME.search(" ".join(words)) or re.match(r"How (long|many \w*seconds)", option.help or ""))


def test_every_option_about_time_has_one_of_the_types():
    options = every_option()
    typed = {option for option in options if isinstance(option.type, ComingTime | Duration | PastTime)}
    about_time = {option for option in options if is_about_time(option) and option.name != "timing"}
    assert {"--ttl", "--at", "--timeout", "--rtt"} <= {option.opts[0] for option in typed}
    assert sorted(option.opts[0] for option in about_time ^ typed) == []


def test_the_timing_keys_that_end_in_ms_accept_durations():
    command = timing_option(click.Command("any"))
    given = ["--timing=lease_ttl_ms=2s", "--timing=heartbeat_interval_ms=50", "--timing=max_clock_drift_ppm=100"]
    timing = command.make_context("any", given).params["timing"]
    assert timing == {"lease_ttl_ms": 2_000, "heartbeat_interval_ms": 50, "max_clock_drift_ppm": 100}
    with pytest.raises(click.BadParameter, match="not a valid integer"):
        command.make_context("any", ["--timing=max_clock_drift_ppm=1s"])


def test_a_name_stands_for_the_keys_of_its_timing_and_a_single_key_wins():
    command = timing_option(click.Command("any"))
    timing = command.make_context("any", ["--timing=lease_ttl_ms=9s", "--timing=dedicated"]).params["timing"]
    assert (timing["short_lease_ms"], timing["lease_ttl_ms"]) == (500, 9_000)


def test_an_option_in_milliseconds_reads_a_bare_number_as_milliseconds():
    kind = Duration("ms", 0, 5_000, whole=True)
    assert [kind(text) for text in ("250", "0.25s", 250)] == [250, 250, 250]
    assert type(kind("1s")) is int


def test_the_bounds_themselves_are_allowed():
    kind = Duration("s", 0.001, 600)
    assert [kind(text) for text in ("0.001", "1 ms", "10 min", 5)] == [0.001, 0.001, 600.0, 5.0]


@pytest.mark.parametrize(
    ("kind", "text", "said"),
    [
        (Duration("s", 0.001, 600), "1h", "'1h' is too long. It can be at most 10 min."),
        (Duration("s", 1, 1_000), "1001", "It can be at most 16 min 40 s."),
        (Duration("s", 0.1, 60), "0", "'0' is too short. It must be at least 100 ms."),
        (Duration("s", 0.1, 60), "nan", "'nan' is not a duration."),
        (Duration("s", 0, 60, whole=True), "1500ms", "must be a multiple of 1 s."),
        (Duration("ms", 0, 9_000, needs_unit=True), "3600", "'3600' has no unit."),
        (PastTime(), "in 2 h", "'in 2 h' is in the future."),
    ],
)
def test_a_refusal_uses_units(kind, text, said):
    with pytest.raises(click.BadParameter, match=re.escape(said)):
        kind(text)
