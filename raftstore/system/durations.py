"""Parses human-readable durations such as `1h30m`, and formats them so that they can be parsed again.

pytimeparse2 is unsuitable because it guesses: it reads `1M` as a minute, `1:30` as 90 seconds, and `1.2.3s` as zero.
"""

import re
from decimal import Decimal
from fractions import Fraction

from raftstore.system.text_files import with_plain_spaces

TIME_CHARS_MAX = 100  # the maximum length of a duration or a time

UNITS_MS = {"w": 604_800_000, "d": 86_400_000, "h": 3_600_000, "min": 60_000, "s": 1_000, "ms": 1}
_SPELLINGS = {
    "w week weeks": Fraction(UNITS_MS["w"]),
    "d day days": Fraction(UNITS_MS["d"]),
    "h hr hrs hour hours": Fraction(UNITS_MS["h"]),
    "m min mins minute minutes": Fraction(UNITS_MS["min"]),
    "s sec secs second seconds": Fraction(UNITS_MS["s"]),
    "ms msec millisecond milliseconds": Fraction(1),
    "us \N{MICRO SIGN}s \N{GREEK SMALL LETTER MU}s": Fraction(1, 1_000),
}
_SIZES_MS = {word: size_ms for words, size_ms in _SPELLINGS.items() for word in words.split()}
_CALENDAR_UNITS = ("M", "mo", "month", "months", "y", "yr", "year", "years")

_NUMBER = r"(?:\d+(?:\.\d*)?|\.\d+)"
_BARE_NUMBER = re.compile(rf"\+?{_NUMBER}(?:[eE][-+]?\d{{1,2}})?")
_PART = re.compile(rf"({_NUMBER}) ?([^\W\d_]+)(?:,? (?:and )?(?=.))?")
_ISO_8601 = re.compile(
    rf"P(?:(?P<w>{_NUMBER})W)?(?:(?P<d>{_NUMBER})D)?"
    rf"(?:T(?=.)(?:(?P<h>{_NUMBER})H)?(?:(?P<min>{_NUMBER})M)?(?:(?P<s>{_NUMBER})S)?)?"
)
_FORMS = "Write it like 500ms, 90s, 15m, 1h30m or 7d."


class NoDurationError(ValueError):
    """The text does not look like a duration at all, so it may be something else."""


def tidied(text: str) -> str:
    """Normalize the spaces and dashes in a time or duration. Raises ValueError if it is too long."""
    if len(text) > TIME_CHARS_MAX:
        raise ValueError(f"It has {len(text):,} characters, and a time or a duration has at most {TIME_CHARS_MAX}.")
    return " ".join(re.sub("[\u2010-\u2013\u2212]", "-", with_plain_spaces(text)).split())


def parse_duration(text: str, bare_unit: str | None = None) -> Fraction:
    """Return the exact number of milliseconds. Raises ValueError with a user-facing message.

    A number without a unit is in `bare_unit`, a key of UNITS_MS. Without `bare_unit`, such a number is rejected.
    """
    text = tidied(text)
    number = re.sub(r"(?<=\d)_(?=\d)", "", text)
    if _BARE_NUMBER.fullmatch(number):
        if bare_unit is None:
            raise NoDurationError(f"{text!r} has no unit. {_FORMS}")
        return _exactly(number) * UNITS_MS[bare_unit]
    if re.match(r"- ?\.?\d", text):
        raise NoDurationError(f"{text!r} is negative. {_FORMS}")
    if re.fullmatch(r"[1-9]\d{0,2}(,\d{3})+(\.\d+)? ms", text):  # The benchmark prints "1,250 ms".
        return _sum_of_parts(text.replace(",", ""))
    if re.match(r"\d+,\d+ ?[^\W\d_]*$", text):
        raise ValueError(f"The comma in {text!r} is ambiguous. Write a number like 1.5 or 1500.")
    if (iso := _ISO_8601.fullmatch(text)) and iso.lastgroup:
        parts = (_exactly(count) * UNITS_MS[unit] for unit, count in iso.groupdict().items() if count)
        return sum(parts, Fraction())
    if re.match(rf"P{_NUMBER}[YM]", text):
        raise ValueError(f"Months and years have no fixed length. In {text!r}, write days, like P30D.")
    return _sum_of_parts(text)


def _sum_of_parts(text: str) -> Fraction:
    rest = text.removeprefix("in ")  # `session get` prints "in 58.4 min".
    total_ms = Fraction()
    previous_size_ms = None
    while part := _PART.match(rest):
        count, unit = part.groups()
        if unit in _CALENDAR_UNITS:
            raise ValueError(f"Months and years have no fixed length. In {text!r}, write d for days or m for minutes.")
        size_ms = _SIZES_MS.get(unit.lower())
        if size_ms is None:
            break
        if previous_size_ms is not None and size_ms >= previous_size_ms:
            raise ValueError(f"{text!r} must use each unit once, largest first, like 1h30m.")
        total_ms += _exactly(count) * size_ms
        previous_size_ms = size_ms
        rest = rest[part.end() :]
    if rest or previous_size_ms is None:
        raise NoDurationError(f"{text!r} is not a duration. {_FORMS}")
    return total_ms


def _exactly(number: str) -> Fraction:
    return Fraction(Decimal(number))


def format_duration(ms: int | None) -> str:
    """Return milliseconds rounded to one unit that is easy to read, such as "58.4 min". None is "-"."""
    if ms is None:
        return "-"
    if ms < 10_000:
        return f"{ms} ms"
    seconds = ms // 1000
    for unit in ("d", "h", "min"):
        size = UNITS_MS[unit] // 1000
        if seconds >= 2 * size:
            return f"{seconds / size:.1f} {unit}".replace(".0 ", " ")
    return f"{seconds} s"


def format_exact_duration(ms: int) -> str:
    """Return milliseconds without rounding, such as "16 min 40 s". A limit that was rounded up would be refused."""
    parts = []
    for unit in ("d", "h", "min", "s", "ms"):
        count, ms = divmod(ms, UNITS_MS[unit])
        if count:
            parts.append(f"{count} {unit}")
    return " ".join(parts) or "0 s"
