"""Tests of the benchmark's histogram: quantiles, precision and merging."""

import json
import random

import pytest

from jepsen_like.bench.histogram import BITS, HdrHistogram, bucket, highest, merged


def test_small_values_have_buckets_of_their_own() -> None:
    """Values below twice the precision are not rounded."""
    assert [highest(bucket(value)) for value in range(2 << BITS)] == list(range(2 << BITS))


def test_a_bucket_is_never_wider_than_the_stated_precision() -> None:
    """A reported quantile is at most 1% above the values of its bucket, and never below them."""
    values = random.Random(7)
    for _ in range(2_000):
        value = values.randrange(1, 1 << values.randrange(1, 45))
        assert value <= highest(bucket(value)) <= value * 1.01


def test_buckets_are_contiguous() -> None:
    """The value after a bucket's highest is in the next bucket."""
    assert all(bucket(highest(index) + 1) == index + 1 for index in range(3_000))


def test_quantiles_by_hand() -> None:
    """For the values 1 to 100, this checks the median, the 99th percentile and the maximum."""
    histogram = HdrHistogram(range(1, 101))
    assert [histogram.quantile_ns(q) for q in (0.5, 0.99, 1.0)] == [50, 99, 100]
    assert histogram.quantile_ns(0.0) == 1
    assert histogram.total == 100


def test_the_highest_quantile_is_the_true_maximum() -> None:
    """The upper end of the last bucket is not reported if no value was that high."""
    assert HdrHistogram([1_000_001]).quantile_ns(0.5) == 1_000_001


def test_an_empty_histogram_has_no_quantiles() -> None:
    """The quantile is None rather than zero, because nothing was measured."""
    assert HdrHistogram().quantile_ns(0.5) is None


def test_a_negative_latency_is_a_bug() -> None:
    """The histogram raises an error instead of counting the value somewhere."""
    with pytest.raises(ValueError, match="cannot be -1"):
        HdrHistogram([-1])


def test_histograms_of_processes_add_up_after_a_json_round_trip() -> None:
    """Two halves that were sent as JSON have the same quantiles together as the whole."""
    values = [3, 500, 70_000, 70_001, 9_000_000, 12]
    halves = [json.loads(json.dumps(HdrHistogram(values[at::2]).as_json())) for at in (0, 1)]
    total = merged(HdrHistogram.from_json(half) for half in halves)
    assert (total.counts, total.max_ns) == (HdrHistogram(values).counts, max(values))
