"""Parses human-readable times such as `yesterday 03:12`, and formats them so that they can be parsed again.

A time is a number of milliseconds since 1970. Ambiguous input is rejected, because an auditor relies on the result.
That rules out python-dateutil and dateparser: both read `01/02/2026` as January, silently pick one side of a repeated
DST hour, and ignore or guess the zone `IST`. whenever does not guess, but reads only ISO 8601 and fixed formats, so it
would not replace any of this module.
"""

import re
import time
from datetime import UTC, date, datetime, timedelta, timezone, tzinfo
from decimal import Decimal
from typing import Literal

from raftstore.system.durations import NoDurationError, parse_duration, tidied

_UNIVERSAL = ("Z", "UT", "UTC", "GMT")
# Abbreviations with one meaning, so that a time printed on a gateway can be typed in another zone. Those with several
# meanings, such as CST, IST, PST and BST, are understood only where they are the local zone.
ABBREVIATIONS = {
    "+00:00": ("WET",),
    "+01:00": ("CET", "WEST", "WAT"),
    "+02:00": ("CEST", "EET", "CAT", "SAST"),
    "+03:00": ("EEST", "EAT", "MSK"),
    "+05:00": ("PKT",),
    "+07:00": ("WIB",),
    "+08:00": ("AWST", "HKT", "WITA"),
    "+09:00": ("JST", "KST", "WIT"),
    "+09:30": ("ACST",),
    "+10:00": ("AEST", "CHST"),
    "+10:30": ("ACDT",),
    "+11:00": ("AEDT",),
    "+12:00": ("NZST",),
    "+13:00": ("NZDT",),
    "-02:30": ("NDT",),
    "-03:30": ("NST",),
    "-04:00": ("EDT",),
    "-05:00": ("EST",),
    "-06:00": ("MDT",),
    "-07:00": ("MST", "PDT"),
    "-08:00": ("AKDT",),
    "-09:00": ("AKST", "HDT"),
    "-10:00": ("HST",),
}
_OFFSET_OF = {name: offset for offset, names in ABBREVIATIONS.items() for name in names}
_DAYS_AGO = {"today": 0, "yesterday": 1, "tomorrow": -1}

_UNIX_SECONDS = re.compile(r"(?:@\d{1,10}|\d{10})(?:\.\d+)?")
_UNIX_MILLISECONDS = re.compile(r"@?\d{13}")
_DAY = r"today|yesterday|tomorrow|\d{4}(?P<mark>[-/.])\d\d?(?P=mark)\d\d?|\d{8}|\d{4}-W\d\d(?:-\d)?|\d{4}W\d{2,3}"
# Any one character may separate the date from the time, except a plus, which would start an offset.
_DAY_AND_REST = re.compile(rf"(?P<day>{_DAY})(?:(?:,? at |, |[^\d+])(?P<rest>.+))?", re.IGNORECASE)
_FRACTION = r"(?:[.,](?P<fraction>\d+))?"
_ZONE = r" ?(?P<zone>[-+][\d:]+|[a-z][-+:/\w]*)?"
_CLOCK = re.compile(
    rf"(?P<hour>\d\d?):(?P<minute>\d\d)(?::(?P<second>\d\d){_FRACTION})?(?: ?(?P<half>[ap]m)\b)?{_ZONE}", re.IGNORECASE
)
# The basic format of ISO 8601. What follows the hour in "03-12", "03h12" and "03 pm" is not meant as a zone.
_COMPACT_CLOCK = re.compile(
    rf"(?P<hour>\d\d)(?!-\d\d$|h\d| ?[ap]m$)(?:(?P<minute>\d\d)(?:(?P<second>\d\d){_FRACTION})?)?{_ZONE}", re.IGNORECASE
)
_OFFSET = re.compile(r"(?:UTC|GMT)?([-+])(\d\d|\d(?!\d))(?::?([0-5]\d)(?::?([0-5]\d))?)?", re.IGNORECASE)
_FORMS = 'Write it like "2026-12-17 03:12", "yesterday 03:12" or "2h ago".'
_COMING_FORMS = 'Write it like "2027-03-31", "tomorrow 18:00" or "30d".'
_BEYOND_THE_CALENDAR = (ValueError, OverflowError, OSError)  # what `datetime` raises


class _AmbiguousTimeError(ValueError):
    """The text looks like a time, but does not identify exactly one instant. The message continues the quoted text."""


def parse_time(text: str, now_ms: int) -> int:
    """Parse a time. Raises ValueError with a user-facing message.

    A time without a zone is local, a time without a date is today, and a date without a time means the start of that
    day. A duration means that long before `now_ms`.
    """
    return _parse(text, now_ms, is_ahead=False)


def parse_coming_time(text: str, now_ms: int) -> int:
    """Like `parse_time`, but a duration means that long after `now_ms`."""
    return _parse(text, now_ms, is_ahead=True)


def _parse(text: str, now_ms: int, *, is_ahead: bool) -> int:
    text = tidied(text)
    forms = _COMING_FORMS if is_ahead else _FORMS
    try:
        moment_ms = _unix_time(text)
        if moment_ms is None:
            moment_ms = _calendar_time(text, now_ms)
    except _AmbiguousTimeError as problem:
        raise ValueError(f"{text!r} {problem}.") from None
    except _BEYOND_THE_CALENDAR:
        raise _not_in_calendar(text, forms) from None
    if moment_ms is None:
        moment_ms = _relative_time(text, now_ms, is_ahead=is_ahead)
    if moment_ms is None:
        raise ValueError(f"{text!r} is not a time. {_advice(text) or forms}")
    try:
        _local(moment_ms)
    except _BEYOND_THE_CALENDAR:
        raise _not_in_calendar(text, forms) from None
    return moment_ms


def format_time(moment_ms: int, timespec: Literal["auto", "seconds"] = "auto") -> str:
    """Return the local time with its zone, such as "2026-12-17 03:12:00 CET", or "-" if it is out of range.

    With "auto" it has milliseconds unless they are zero, so that `parse_time` returns the very same moment.
    """
    try:
        local = _local(moment_ms)
    except _BEYOND_THE_CALENDAR:
        return "-"
    has_fraction = timespec == "auto" and local.microsecond > 0
    clock = local.replace(tzinfo=None).isoformat(" ", "milliseconds" if has_fraction else "seconds")
    return f"{clock} {local.tzname() if _name_implies_offset(local) else _offset_text(local)}"


def format_timestamp(moment_ms: int) -> str:
    """Return the local time as one word of ISO 8601, for lines that scripts split, or "-" if it is out of range."""
    try:
        return _local(moment_ms).isoformat(timespec="milliseconds").replace("+00:00", "Z")
    except _BEYOND_THE_CALENDAR:
        return "-"


def _local(moment_ms: int) -> datetime:
    seconds, ms = divmod(moment_ms, 1000)
    return datetime.fromtimestamp(seconds, UTC).astimezone().replace(microsecond=ms * 1000)


def _name_implies_offset(local: datetime) -> bool:
    """Whether the zone's name parses back to the same offset. With TZ=UTC+3, for example, the name is "UTC"."""
    name = local.tzname() or ""
    try:
        is_readable = re.fullmatch(_ZONE, name, re.IGNORECASE) and name.upper() not in ("", "AM", "PM")
        return bool(is_readable) and _moment_of(local.replace(tzinfo=None), name) == local
    except _BEYOND_THE_CALENDAR:
        return False


def _offset_text(moment: datetime) -> str:
    return moment.isoformat(timespec="seconds")[len("2026-12-17T03:12:00") :]


def _not_in_calendar(text: str, forms: str) -> ValueError:
    return ValueError(f"{text!r} is not a valid date or time. {forms}")


def _advice(text: str) -> str | None:
    if re.match(r"\d\d?([-/.])\d\d?\1\d{4}|\d\d?/\d\d?\b", text):
        return "The order of day and month differs between countries, so write the year first, like 2026-12-17."
    if re.fullmatch(r"@?[\d.]{9,}", text):
        return "A Unix time has 10 digits for seconds, or 13 for milliseconds."
    if re.search(r"(?:^|[ T])\d\d?[-.,h]\d\d\b", text):
        return "Write a colon between hours and minutes, like 03:12."
    return None


def _unix_time(text: str) -> int | None:
    if _UNIX_SECONDS.fullmatch(text):
        return round(Decimal(text.removeprefix("@")) * 1000)
    if _UNIX_MILLISECONDS.fullmatch(text):
        return int(text.removeprefix("@"))
    return None


def _relative_time(text: str, now_ms: int, *, is_ahead: bool) -> int | None:
    """Parse a time that is relative to now, or return None.

    `is_ahead` is the direction of a duration that has neither "in" nor "ago".
    """
    if text.lower() == "now":
        return now_ms
    if text.startswith("in "):
        text = text.removeprefix("in ")
        is_ahead = True
    elif text.lower().endswith(" ago"):
        text = text[: -len(" ago")]
        is_ahead = False
    try:
        duration_ms = round(parse_duration(text))
    except NoDurationError:
        return None
    return now_ms + duration_ms if is_ahead else now_ms - duration_ms


def _calendar_time(text: str, now_ms: int) -> int | None:
    dated = _DAY_AND_REST.fullmatch(text)
    if dated and not dated["rest"]:
        midnight = datetime.combine(_day(dated["day"], now_ms, None), datetime.min.time())
        # This is the day's first moment even where clocks change at midnight.
        return round(midnight.timestamp()) * 1000
    if dated:
        clock = _CLOCK.fullmatch(dated["rest"]) or _COMPACT_CLOCK.fullmatch(dated["rest"])
    else:
        clock = _CLOCK.fullmatch(text)
    if clock is None:
        return None
    day = _day(dated["day"] if dated else "today", now_ms, clock["zone"])
    moment = _moment_of(datetime.combine(day, datetime.min.time()) + _since_midnight(clock), clock["zone"])
    return round(moment.timestamp()) * 1000 + round(Decimal(f"0.{clock['fraction'] or 0}") * 1000)


def _day(text: str, now_ms: int, zone_name: str | None) -> date:
    days_ago = _DAYS_AGO.get(text.lower())
    if days_ago is not None:
        zone = None if zone_name is None else _zone(zone_name)
        return datetime.fromtimestamp(now_ms // 1000, zone).date() - timedelta(days=days_ago)
    if text.isdigit() or "W" in text.upper():
        return date.fromisoformat(text.upper())
    year, month, day = map(int, re.split(r"\D", text))
    return date(year, month, day)


def _since_midnight(clock: re.Match[str]) -> timedelta:
    hour, minute, second = (int(clock[name] or 0) for name in ("hour", "minute", "second"))
    if half := clock.groupdict().get("half"):
        if not 1 <= hour <= 12:
            raise _AmbiguousTimeError(f"is not a time, because {half} follows only the hours 1 to 12")
        hour = hour % 12 + (12 if half.lower() == "pm" else 0)
    if minute > 59 or second > 59 or (hour, minute, second) > (24, 0, 0):
        raise _AmbiguousTimeError("is not a valid time of day")
    return timedelta(hours=hour, minutes=minute, seconds=second)


def _zone(name: str) -> tzinfo | None:
    """Return the zone of an offset or of a name that has one meaning. For other abbreviations it is None."""
    if name.upper() in _UNIVERSAL:
        return UTC
    if offset := _OFFSET.fullmatch(_OFFSET_OF.get(name.upper(), name)):
        hours, minutes, seconds = (int(part or 0) for part in offset.groups()[1:])
        ahead = timedelta(hours=hours, minutes=minutes, seconds=seconds)
        return timezone(-ahead if offset[1] == "-" else ahead)
    if "/" not in name:
        return None
    from zoneinfo import ZoneInfo, ZoneInfoNotFoundError  # The import is slow, and rarely needed.

    try:
        return ZoneInfo(name)
    except ZoneInfoNotFoundError, ValueError, OSError:
        raise _AmbiguousTimeError(
            "names a time zone that is unknown on this machine. Write one like Europe/Berlin"
        ) from None


def _moment_of(clock: datetime, zone_name: str | None) -> datetime:
    """Return the unique instant with this wall-clock time in a zone. The default is the local zone."""
    if zone_name is None:
        return _only(clock, None)
    name = zone_name.upper()
    if name.isalpha() and name not in _UNIVERSAL:
        local = _readings(clock, None)
        named = [moment for moment in local if _shows(moment, clock) and str(moment.tzname()).upper() == name]
        if named:
            return named[0] if len(named) == 1 else _only(clock, None)
        if name in map(str.upper, time.tzname):  # People write CET all year, and mean either.
            now_called = _only(clock, None).tzname()
            raise _AmbiguousTimeError(
                f"is ambiguous, because the local zone is {now_called} then. Use that, or an offset"
            )
    zone = _zone(zone_name)
    if zone is None:
        raise _AmbiguousTimeError("has a zone that is unknown or has several meanings. Write an offset like +01:00")
    return _only(clock, zone)


def _readings(clock: datetime, zone: tzinfo | None) -> list[datetime]:
    """Return the instants that this wall-clock time could mean, in order. There are two around an offset change."""
    seconds = {clock.replace(tzinfo=zone, fold=fold, microsecond=0).timestamp() for fold in (0, 1)}
    moments = (datetime.fromtimestamp(second, UTC).astimezone(zone) for second in sorted(seconds))
    return [moment.replace(microsecond=clock.microsecond) for moment in moments]


def _shows(moment: datetime, clock: datetime) -> bool:
    return moment.replace(tzinfo=None) == clock


def _only(clock: datetime, zone: tzinfo | None) -> datetime:
    first, *others = _readings(clock, zone)
    if not others:
        return first
    before, after = (f"{_offset_text(moment)} ({moment.tzname()})" for moment in (first, others[0]))
    if _shows(first, clock):
        happened = "happened twice, because the clocks were set back"
        raise _AmbiguousTimeError(
            f"{happened}. Give it the offset {before} for the first time, or {after} for the second"
        )
    happened = "never happened, because the clocks were set forward"
    raise _AmbiguousTimeError(
        f"{happened}. Give it the offset {before} from before the change, or {after} from after it"
    )
