"""Counts latencies so that every quantile is accurate to within 1%, over any range of latencies.

Values are whole nanoseconds. Each value below 2**BITS has a bucket of its own. Above that, each power of two is divided
into 2**BITS buckets, so buckets grow with the value.

Callers only record raw numbers while they are timed, and count them here afterwards, so counting does not change the
measurement. Processes send each other the nonzero counts. The histograms of several processes and rounds can
be added.
"""

from collections.abc import Iterable, Mapping

BITS = 7


def bucket(value: int) -> int:
    """Return the bucket of a value. Raises ValueError if the value is negative."""
    if value < 0:
        raise ValueError(f"a latency cannot be {value}")
    shift = max(0, value.bit_length() - 1 - BITS)
    return (shift << BITS) + (value >> shift)


def highest(index: int) -> int:
    """Return the highest value that falls into a bucket."""
    shift = max(0, (index >> BITS) - 1)
    mantissa = index - (shift << BITS)
    return ((mantissa + 1) << shift) - 1


class HdrHistogram:
    """How many latencies fell into each bucket, and the exact maximum."""

    def __init__(self, values: Iterable[int] = ()) -> None:
        self.counts: dict[int, int] = {}
        self.max_ns = 0
        self.record(values)

    @property
    def total(self) -> int:
        """How many latencies were counted."""
        return sum(self.counts.values())

    def record(self, values: Iterable[int]) -> None:
        """Count latencies, in nanoseconds."""
        for value in values:
            index = bucket(value)
            self.counts[index] = self.counts.get(index, 0) + 1
            self.max_ns = max(self.max_ns, value)

    def add(self, other: HdrHistogram) -> None:
        """Add the counts of another histogram."""
        for index, count in other.counts.items():
            self.counts[index] = self.counts.get(index, 0) + count
        self.max_ns = max(self.max_ns, other.max_ns)

    def quantile_ns(self, q: float) -> int | None:
        """Return the latency at quantile `q`, or None if the histogram is empty.

        The result is the upper end of a bucket, so it is up to 1 % too high.
        """
        if not self.counts:
            return None
        wanted = q * self.total
        seen = 0
        for index in sorted(self.counts):
            seen += self.counts[index]
            if seen >= wanted:
                return min(highest(index), self.max_ns)
        return self.max_ns

    def as_json(self) -> dict[str, object]:
        """Return the histogram in plain JSON types. `from_json` reads it back."""
        return {"max_ns": self.max_ns, "counts": {str(index): self.counts[index] for index in sorted(self.counts)}}

    @classmethod
    def from_json(cls, given: Mapping[str, object]) -> HdrHistogram:
        """Parse the output of `as_json`. Raises ValueError if the input is malformed."""
        found = cls()
        counts = given["counts"]
        longest = given["max_ns"]
        if not isinstance(counts, Mapping) or not isinstance(longest, int):
            raise ValueError("not a histogram")
        found.counts = {int(index): int(count) for index, count in counts.items()}
        found.max_ns = longest
        return found


def merged(histograms: Iterable[HdrHistogram]) -> HdrHistogram:
    """Merge several histograms into one."""
    total = HdrHistogram()
    for one in histograms:
        total.add(one)
    return total
