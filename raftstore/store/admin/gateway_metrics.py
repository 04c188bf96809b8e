"""The metrics of a node's gateway: its fitness, its probes, its clients, their traffic and the virtual IP.

A node without a gateway has none of them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import get_args

from prometheus_client.metrics_core import GaugeMetricFamily, Metric

from raftstore.status import (
    AddressState,
    AddressStatus,
    GateClosures,
    GatewayStatus,
    ProbeResult,
    Status,
    TrafficStatus,
)
from raftstore.store.ownership.gateway_reports import Fitness


def one_of(name: str, text: str, label: str, states: Iterable[str], current: str | None) -> Metric:
    """Return a gauge with a series for each state. That of the current state is 1, and the others are 0."""
    metric = GaugeMetricFamily(name, text, labels=[label])
    for state in states:
        metric.add_metric([state], float(state == current))
    return metric


def gateway_metrics(status: Status) -> Iterator[Metric]:
    """Yield what this status tells of a gateway."""
    yield from _clients(status.get("client_counts", {}))
    if "fitness" not in status:
        return
    ranks = (rank.name.lower() for rank in Fitness)
    yield one_of(
        "raftstore_gateway_fitness", "1 for the rank that the gateway has", "fitness", ranks, status["fitness"]
    )
    warnings = len(status.get("warnings", []))
    yield GaugeMetricFamily("raftstore_gateway_warnings", "Warnings that `raftstore status` shows", value=warnings)
    yield _refused(status)
    yield _settings(status)
    if "doctor" in status:
        problems = sum(objection["verdict"] == "problem" for objection in status["doctor"])
        yield GaugeMetricFamily("raftstore_gateway_problems", "Problems that `raftstore doctor` finds", value=problems)
    if "probed" in status:
        yield _probes(status)
    if "gate_closures" in status:
        yield from _closures(status["gate_closures"])
    if "traffic" in status:
        yield from _traffic(status["traffic"])
    if status.get("mode") == "floating":
        text = "1 for the state of the virtual IP at its holder. At the other gateways all are 0"
        state = status["address"]["state"] if "address" in status else None
        yield one_of("raftstore_virtual_ip", text, "state", get_args(AddressState), state)
    if "address" in status:
        yield from _trials(status["node"], status["address"])


def _closures(closures: GateClosures) -> Iterator[Metric]:
    text = "How often the gate was shut in the last hour while the gateway had clients"
    yield GaugeMetricFamily("raftstore_gate_closures_last_hour", text, value=closures["count"])
    text = "For how long the gate was shut in the last hour while the gateway had clients"
    yield GaugeMetricFamily("raftstore_gate_shut_last_hour_seconds", text, value=closures["total_ms"] / 1_000)


def _traffic(traffic: TrafficStatus) -> Iterator[Metric]:
    text = "1 if this gateway has sent data to some client in the last 10 s, otherwise 0"
    yield GaugeMetricFamily("raftstore_gateway_answering", text, value=traffic["is_answering"])
    text = "Clients that have been sending requests to this gateway for at least 8 s without an answer"
    yield GaugeMetricFamily("raftstore_gateway_unanswered_clients", text, value=traffic["unanswered_clients"])


def _trials(holder: str, address: AddressStatus) -> Iterator[Metric]:
    if "home" in address:
        text = "1 if another gateway than this holder of the virtual IP served the clients last, otherwise 0"
        yield GaugeMetricFamily("raftstore_virtual_ip_away", text, value=address["home"] not in (None, holder))
    if "tried" in address:
        text = "Gateways at which the virtual IP was tried since a client last got an answer (only at the holder)"
        yield GaugeMetricFamily("raftstore_virtual_ip_tried_gateways", text, value=len(address["tried"]))


def _clients(counts: Mapping[str, int]) -> Iterator[Metric]:
    """Disabled clients belong to no gateway. They have their own metric, so that a sum over the others is right."""
    served = GaugeMetricFamily("raftstore_clients", "WireGuard clients of this gateway, by state", labels=["state"])
    for state, count in counts.items():
        if state == "disabled":
            yield GaugeMetricFamily("raftstore_clients_disabled", "Disabled clients of the whole cluster", value=count)
        else:
            served.add_metric([state], count)
    if served.samples:
        yield served


def _refused(status: GatewayStatus) -> Metric:
    """Only WireGuard counts its clients. The other gateways list the newest ones."""
    listed = sum("problem" in client for client in status.get("clients", {}).values())
    count = status.get("client_counts", {}).get("refused", listed)
    return GaugeMetricFamily("raftstore_gateway_refused_clients", "Clients that this gateway cannot serve", value=count)


def _settings(status: GatewayStatus) -> Metric:
    text = "The value of each setting in which all gateways must agree"
    metric = GaugeMetricFamily("raftstore_gateway_setting_info", text, labels=["setting", "value"])
    mode = {"mode": status["mode"]} if "mode" in status else {}
    for setting, value in {**status.get("settings", {}), **mode}.items():
        metric.add_metric([setting, value], 1)
    return metric


def _probes(status: GatewayStatus) -> Metric:
    text = "1 for the result with which each step of the others' probes of this gateway ends"
    metric = GaugeMetricFamily("raftstore_gateway_probe", text, labels=["step", "result"])
    for step, current in status["probed"].items():
        for result in get_args(ProbeResult):
            metric.add_metric([step, result], float(result == current))
    return metric
