"""Adds the metrics of embedded nodes to a program's own Prometheus registry."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from raftstore.errors import InvalidArgument, Unavailable
from raftstore.store.admin.metrics import status_metrics, up_metric

if TYPE_CHECKING:
    from raftstore.store.node.blocking import BlockingNode
    from raftstore.store.node.node import Node

__all__ = ["NodeCollector"]


class NodeCollector(Collector):
    """A collector for `prometheus_client`. Register it with `REGISTRY.register(NodeCollector(node))`.

    It reports what `GET /metrics` does, except for the metrics of the HTTP API itself, and adds the labels `cluster`
    and `node` to each series. Any thread may scrape it at any time. A node that has not started, has stopped, or has
    not responded for ten seconds reports only that `raftstore_up` is 0.

    Give all nodes of a registry to one collector. Several collectors work too, but the page then describes each metric
    more than once, which stricter parsers than Prometheus's refuse.
    """

    def __init__(self, node: Node | BlockingNode, *more: Node | BlockingNode) -> None:
        self._nodes = (node, *more)
        if len({(one.config.cluster, one.node_id) for one in self._nodes}) < len(self._nodes):
            raise InvalidArgument("more", "has two nodes with the same id and cluster name; pass each node once")

    def describe(self) -> list[Metric]:
        """Reserve no names, because the registry would then refuse the collector of another node."""
        return []

    def collect(self) -> Iterator[Metric]:
        """Read each node's status, and yield each metric once, with the series of all nodes."""
        merged: dict[str, Metric] = {}
        for node in self._nodes:
            identity = {"cluster": node.config.cluster, "node": node.node_id}
            for metric in _metrics_of(node):
                family = merged.setdefault(metric.name, Metric(metric.name, metric.documentation, metric.type))
                family.samples += [sample._replace(labels=sample.labels | identity) for sample in metric.samples]
        yield from merged.values()


def _metrics_of(node: Node | BlockingNode) -> list[Metric]:
    try:
        status = node.status()
    except Unavailable:  # An exception would cost the program its own metrics too.
        return [up_metric(False)]
    return [up_metric(True), *status_metrics(status)]
