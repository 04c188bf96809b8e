"""The types of all command-line options that take a time or a duration, in `raftstore` and in `jepsen_like`."""

import time

import click

from raftstore.protocol.ops import NUMBER_MAX
from raftstore.system.durations import UNITS_MS, format_exact_duration, parse_duration, tidied
from raftstore.system.times import format_time, parse_coming_time, parse_time


class Duration(click.ParamType):  # type: ignore[type-arg]  # generic in newer releases only
    """A duration between `low` and `high`. The bounds, the default and the result are in `unit`, a key of UNITS_MS.

    A number without a unit is also read as `unit`, unless `needs_unit` is set. The result is an int if `whole` is set,
    and a float otherwise.
    """

    name = "duration"

    def __init__(self, unit: str, low: float, high: float, *, whole: bool = False, needs_unit: bool = False) -> None:
        self._unit = unit
        self._low_ms = round(low * UNITS_MS[unit])
        self._high_ms = round(high * UNITS_MS[unit])
        self._whole = whole
        self._needs_unit = needs_unit

    def convert(self, value: str | float, param: click.Parameter | None, ctx: click.Context | None) -> float:
        """Return the number of units, or fail with a usage error."""
        text = value if isinstance(value, str) else f"{value} {self._unit}"
        try:
            ms = parse_duration(text, None if self._needs_unit else self._unit)
        except ValueError as problem:
            self.fail(str(problem), param, ctx)
        typed = repr(tidied(text))
        if ms < self._low_ms:
            self.fail(f"{typed} is too short. It must be at least {format_exact_duration(self._low_ms)}.", param, ctx)
        if ms > self._high_ms:
            self.fail(f"{typed} is too long. It can be at most {format_exact_duration(self._high_ms)}.", param, ctx)
        count = ms / UNITS_MS[self._unit]
        if self._whole and count.denominator != 1:
            self.fail(f"{typed} must be a multiple of 1 {self._unit}.", param, ctx)
        return int(count) if self._whole else float(count)


# For the keys of cluster.conf that end in "_ms". The bounds of each key are checked with the rest of the settings.
MILLISECONDS = Duration("ms", 0, NUMBER_MAX, whole=True)


class PastTime(click.ParamType):  # type: ignore[type-arg]  # generic in newer releases only
    """A time that is not in the future, in milliseconds since 1970."""

    name = "time"

    def convert(self, value: str | int, param: click.Parameter | None, ctx: click.Context | None) -> int:
        """Return the time, or fail with a usage error."""
        if isinstance(value, int):
            return value
        now_ms = time.time_ns() // 1_000_000
        try:
            moment_ms = parse_time(value, now_ms)
        except ValueError as problem:
            self.fail(str(problem), param, ctx)
        if moment_ms > now_ms:
            means = f"It means {format_time(moment_ms)}, and it is now {format_time(now_ms, 'seconds')}"
            self.fail(f"{tidied(value)!r} is in the future. {means}.", param, ctx)
        return moment_ms


class ComingTime(click.ParamType):  # type: ignore[type-arg]  # generic in newer releases only
    """A time in whole seconds since 1970, or 0 for "never". A duration counts from now."""

    name = "time"

    def convert(self, value: str | int, param: click.Parameter | None, ctx: click.Context | None) -> int:
        """Return the time, or fail with a usage error."""
        if isinstance(value, int):
            return value
        if value.strip().lower() == "never":
            return 0
        now_ms = time.time_ns() // 1_000_000
        try:
            moment_ms = parse_coming_time(value, now_ms)
        except ValueError as problem:
            self.fail(str(problem), param, ctx)
        if moment_ms <= now_ms:
            means = f"It means {format_time(moment_ms)}, and it is now {format_time(now_ms, 'seconds')}"
            self.fail(f"{tidied(value)!r} is in the past. {means}.", param, ctx)
        return -(-moment_ms // 1_000)
