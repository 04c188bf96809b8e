"""Adds the metrics of embedded nodes to a program's own Prometheus registry."""

import asyncio
import threading
from collections.abc import Iterator
from concurrent.futures import Future, wait

from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from raftstore.errors import InvalidArgument, Unavailable
from raftstore.node.blocking import BlockingNode
from raftstore.node.http.metrics import status_metrics, up_metric
from raftstore.node.node import Node
from raftstore.status import Status
from raftstore.system.threads import NoThreadError, fulfil, start_thread

__all__ = ["NodeCollector"]

# How long a scrape waits for all its nodes together. If Prometheus gives up first, it loses the program's metrics too.
STATUS_WAIT_S = 1.5


class NodeCollector(Collector):
    """A collector for `prometheus_client`. Register it with `REGISTRY.register(NodeCollector(node))`.

    It reports what `GET /metrics` does, except for the metrics of the HTTP API itself, and adds the labels `cluster`
    and `node` to each series. Any thread may scrape it at any time. A node that has not started, has stopped, or has
    not responded for 1.5 seconds reports only that `raftstore_up` is 0.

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
        answers = [_request_status(node) for node in self._nodes]
        wait(answers, STATUS_WAIT_S)
        merged: dict[str, Metric] = {}
        for node, answer in zip(self._nodes, answers, strict=True):
            identity = {"cluster": node.config.cluster, "node": node.node_id}
            for metric in _metrics_of(answer):
                family = merged.setdefault(metric.name, Metric(metric.name, metric.documentation, metric.type))
                family.samples += [sample._replace(labels=sample.labels | identity) for sample in metric.samples]
        yield from merged.values()


def _request_status(node: Node | BlockingNode) -> Future[Status]:
    """Call `status` on a thread of its own, because that call waits longer for a blocked node than a scrape may."""
    answer: Future[Status] = Future()
    if _runs_on_this_loop(node):  # It could not answer another thread while this one waits.
        fulfil(answer, node.status)
        return answer
    try:
        start_thread(threading.Thread(target=fulfil, args=(answer, node.status), name="raftstore-scrape", daemon=True))
    except NoThreadError:
        fulfil(answer, node.status)
    return answer


def _runs_on_this_loop(node: Node | BlockingNode) -> bool:
    try:
        loop = asyncio.get_running_loop()
    except RuntimeError:
        return False
    return isinstance(node, Node) and node._runtime.is_open and node._bridge.loop is loop


def _metrics_of(answer: Future[Status]) -> list[Metric]:
    if not answer.done():
        return [up_metric(False)]
    try:
        status = answer.result()
    except Unavailable:  # An exception would cost the program its own metrics too.
        return [up_metric(False)]
    return [up_metric(True), *status_metrics(status)]
