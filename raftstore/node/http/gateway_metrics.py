"""The metrics of a node's gateway: its fitness, its probes, its clients, their traffic and the virtual IP.

A node without a gateway has none of them, except `raftstore_gateway_problems` while its disk is short of inodes.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import get_args

from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, Metric

from raftstore.ownership.gateway_reports import Fitness
from raftstore.status import (
    AddressState,
    AddressStatus,
    GateClosures,
    GatewayStatus,
    ProbeResult,
    Status,
    TrafficStatus,
)


def one_of(name: str, text: str, label: str, states: Iterable[str], current: str | None) -> Metric:
    """Return a gauge with one series per state: 1 for the current state, and 0 for the others."""
    metric = GaugeMetricFamily(name, text, labels=[label])
    for state in states:
        metric.add_metric([state], float(state == current))
    return metric


def gateway_metrics(status: Status) -> Iterator[Metric]:
    """Yield the gateway metrics for this status."""
    yield from _clients(status.get("client_counts", {}))
    if "doctor" in status:
        problems = sum(objection["verdict"] == "problem" for objection in status["doctor"])
        yield GaugeMetricFamily("raftstore_gateway_problems", "Problems found by `raftstore doctor`", value=problems)
    if "fitness" not in status:
        return
    ranks = (rank.name.lower() for rank in Fitness)
    yield one_of(
        "raftstore_gateway_fitness", "1 for the gateway's current fitness", "fitness", ranks, status["fitness"]
    )
    warnings = len(status.get("warnings", []))
    yield GaugeMetricFamily("raftstore_gateway_warnings", "Warnings shown by `raftstore status`", value=warnings)
    yield _refused(status)
    yield _settings(status)
    if "probed" in status:
        yield _probes(status)
    if "gate_closures" in status:
        yield from _closures(status["gate_closures"])
    if "dropped_packets" in status:
        yield _dropped(status["dropped_packets"])
    if "traffic" in status:
        yield from _traffic(status["traffic"])
    if status.get("mode") == "floating":
        text = "1 for the current state of the virtual IP on its holder. All 0 on the other gateways"
        state = status["address"]["state"] if "address" in status else None
        yield one_of("raftstore_virtual_ip", text, "state", get_args(AddressState), state)
    if "address" in status:
        yield from _trials(status["node"], status["address"])


def _closures(closures: GateClosures) -> Iterator[Metric]:
    text = "Number of times the gate closed in the last hour while the gateway had clients"
    yield GaugeMetricFamily("raftstore_gate_closures_last_hour", text, value=closures["count"])
    text = "Total time the gate was closed in the last hour while the gateway had clients"
    yield GaugeMetricFamily("raftstore_gate_shut_last_hour_seconds", text, value=closures["total_ms"] / 1_000)


def _dropped(counts: Mapping[str, int]) -> Metric:
    text = "Packets from WireGuard clients that this gateway has refused: access_list, networks or metadata"
    metric = CounterMetricFamily("raftstore_gateway_dropped_packets", text, labels=["cause"])
    for cause, count in counts.items():
        metric.add_metric([cause], count)
    return metric


def _traffic(traffic: TrafficStatus) -> Iterator[Metric]:
    text = "1 if this gateway has sent data to any client in the last 10 s, otherwise 0"
    yield GaugeMetricFamily("raftstore_gateway_answering", text, value=traffic["is_answering"])
    text = "Clients that have been sending requests to this gateway for at least 8 s without a reply"
    yield GaugeMetricFamily("raftstore_gateway_unanswered_clients", text, value=traffic["unanswered_clients"])
    text = "Recently active clients that do not respond to this gateway's handshakes, and may be offline"
    yield GaugeMetricFamily("raftstore_gateway_silent_clients", text, value=traffic["silent_clients"])


def _trials(holder: str, address: AddressStatus) -> Iterator[Metric]:
    text = "1 if the clients were last served by a gateway other than this virtual IP holder, otherwise 0"
    yield GaugeMetricFamily("raftstore_virtual_ip_away", text, value=address["home"] not in (None, holder))
    text = "Gateways on which the virtual IP was tried since a client last got a reply (holder only)"
    yield GaugeMetricFamily("raftstore_virtual_ip_tried_gateways", text, value=len(address["tried"]))


def _clients(counts: Mapping[str, int]) -> Iterator[Metric]:
    """Disabled clients belong to no gateway. They have a separate metric, so that summing the others is correct."""
    served = GaugeMetricFamily("raftstore_clients", "WireGuard clients of this gateway, by state", labels=["state"])
    for state, count in counts.items():
        if state == "disabled":
            yield GaugeMetricFamily("raftstore_clients_disabled", "Disabled clients in the whole cluster", value=count)
        else:
            served.add_metric([state], count)
    if served.samples:
        yield served


def _refused(status: GatewayStatus) -> Metric:
    """Return the metric for refused clients.

    Only the WireGuard gateway counts its clients. Other gateways list the most recent ones.
    """
    listed = sum("problem" in client for client in status.get("clients", {}).values())
    count = status.get("client_counts", {}).get("refused", listed)
    return GaugeMetricFamily("raftstore_gateway_refused_clients", "Clients that this gateway cannot serve", value=count)


def _settings(status: GatewayStatus) -> Metric:
    text = "The value of each setting on which all gateways must agree"
    metric = GaugeMetricFamily("raftstore_gateway_setting_info", text, labels=["setting", "value"])
    mode = {"mode": status["mode"]} if "mode" in status else {}
    for setting, value in {**status.get("settings", {}), **mode}.items():
        metric.add_metric([setting, value], 1)
    return metric


def _probes(status: GatewayStatus) -> Metric:
    text = "1 for the result of each step when the other gateways probe this one"
    metric = GaugeMetricFamily("raftstore_gateway_probe", text, labels=["step", "result"])
    for step, current in status["probed"].items():
        for result in get_args(ProbeResult):
            metric.add_metric([step, result], float(result == current))
    return metric
