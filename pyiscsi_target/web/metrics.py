"""Converts the server's response to a `metrics` request into the Prometheus text format."""

import os
from collections.abc import Iterable
from typing import Any

from prometheus_client import ProcessCollector, generate_latest
from prometheus_client.metrics_core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)
from prometheus_client.registry import Collector

from ..admin.control import Json

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"

_FAMILIES: dict[str, Any] = {
    "counter": CounterMetricFamily,
    "gauge": GaugeMetricFamily,
    "histogram": HistogramMetricFamily,
}


class _Answer(Collector):
    def __init__(self, metrics: Iterable[Json]) -> None:
        self._metrics = metrics

    def collect(self) -> Iterable[Metric]:
        for metric in self._metrics:
            labels = metric["labels"]
            family = _FAMILIES[metric["kind"]](metric["name"], metric["help"], labels=labels)
            for sample in metric["samples"]:
                family.add_metric(sample[: len(labels)], *sample[len(labels) :])
            yield family
        # Our parent process is the server.
        yield from ProcessCollector(pid=os.getppid, registry=None).collect()


def metrics_text(answer: Json) -> bytes:
    """Return the server's metrics, including its process metrics."""
    return generate_latest(_Answer(answer["metrics"]))
