"""Small calculations that trials share: quantiles of a few values, and whether something grew."""

import math
import statistics
from collections.abc import Sequence


def quantile(values: Sequence[float], share: float) -> float:
    """Return the value at this quantile."""
    return sorted(values)[max(0, math.ceil(share * len(values)) - 1)]


def spread(values: Sequence[float]) -> dict[str, float]:
    """Return the median, the p99 and the worst value."""
    return {"p50": quantile(values, 0.5), "p99": quantile(values, 0.99), "worst": max(values)}


def thirds(samples: Sequence[float]) -> tuple[Sequence[float], Sequence[float]]:
    """Return the first and the last third of the second half. The first half is warm-up."""
    half = samples[len(samples) // 2 :]
    third = max(1, len(half) // 3)
    return half[:third], half[-third:]


def growth(samples: Sequence[float]) -> float:
    """Return how much greater the median of the last third is than that of the first one, or 0 if it is not greater."""
    first, last = thirds(samples)
    return max(0.0, statistics.median(last) - statistics.median(first))


def outgrows(samples: Sequence[float]) -> bool:
    """Return whether a fluctuating value, such as a queue length, grew.

    It did if the median of the last third is greater than every value in the first one.
    """
    first, last = thirds(samples)
    return statistics.median(last) > max(first)
