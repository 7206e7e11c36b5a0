"""Helpers that build Prometheus gauges, counters and histograms of durations.

Every name begins with ``everstep_``. A counter or a bucket may have an exemplar, which identifies
its latest event, such as a failure, without adding a series.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from typing import Any, NamedTuple

from prometheus_client import Metric
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
)
from prometheus_client.samples import Exemplar

PREFIX = "everstep_"


class Example(NamedTuple):
    """The content of an exemplar, in a form that a cache file can store."""

    labels: dict[str, str]
    value: float
    at: float


def _exemplar(example: Example | None) -> Exemplar | None:
    return Exemplar(*example) if example else None


def gauge(name: str, text: str, value: float) -> Metric:
    """Return a gauge without labels."""
    return GaugeMetricFamily(PREFIX + name, text, value=value)


def gauges(name: str, text: str, label: str, values: Mapping[str, float]) -> Metric:
    """Return a gauge with one series for each value of a label."""
    return gauge_table(name, text, [label], {(key,): value for key, value in values.items()})


def gauge_table(
    name: str, text: str, labels: Sequence[str], values: Mapping[tuple[str, ...], float]
) -> Metric:
    """Return a gauge with one series for each combination of labels."""
    found = GaugeMetricFamily(PREFIX + name, text, labels=labels)
    for key, value in values.items():
        found.add_metric(key, value)
    return found


def counter(name: str, text: str, value: float) -> Metric:
    """Return a counter without labels. Its name gets the suffix ``_total``."""
    return CounterMetricFamily(PREFIX + name, text, value=value)


def counters(
    name: str,
    text: str,
    labels: Sequence[str],
    values: Iterable[tuple[tuple[str, ...], float]],
    newest: Mapping[tuple[str, ...], Example] | None = None,
) -> Metric:
    """Return a counter with one series for each combination of labels, and optional exemplars."""
    found = CounterMetricFamily(PREFIX + name, text, labels=labels)
    for key, value in values:
        named = dict(zip(labels, key, strict=False))
        exemplar = _exemplar(newest.get(key)) if newest else None
        # In older containers, prometheus-client's `add_metric` takes no exemplar.
        found.add_sample(f"{found.name}_total", named, value, exemplar=exemplar)
    return found


@dataclass(slots=True)
class Durations:
    """A histogram of durations in seconds. `bounds` are the upper bounds of the finite buckets."""

    bounds: Sequence[float]
    _counts: list[int] = field(default_factory=list)
    _sum: float = 0.0
    _exemplars: dict[int, Example] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self._counts = self._counts or [0] * (len(self.bounds) + 1)

    def add(self, seconds: float, exemplar: Example | None = None) -> None:
        """Count a duration."""
        bucket = bisect_left(self.bounds, seconds)
        self._counts[bucket] += 1
        self._sum += seconds
        if exemplar is not None:
            self._exemplars[bucket] = exemplar

    def family(self, name: str, text: str) -> Metric:
        """Return the histogram as a metric without labels."""
        return HistogramMetricFamily(PREFIX + name, text, list(self._buckets()), self._sum)

    def add_to(self, family: HistogramMetricFamily, value: str) -> None:
        """Add the histogram to a labeled metric, under the label value `value`."""
        family.add_metric([value], list(self._buckets()), self._sum)

    def _buckets(self) -> Iterator[tuple[Any, ...]]:
        names = (*(f"{bound:g}" for bound in self.bounds), "+Inf")
        for bucket, (name, count) in enumerate(zip(names, accumulate(self._counts), strict=True)):
            yield name, count, _exemplar(self._exemplars.get(bucket))


def durations(name: str, text: str, label: str, of: Iterable[tuple[str, Durations]]) -> Metric:
    """Return a histogram metric with one histogram for each value of a label."""
    found = HistogramMetricFamily(PREFIX + name, text, labels=[label])
    for value, histogram in of:
        histogram.add_to(found, value)
    return found
