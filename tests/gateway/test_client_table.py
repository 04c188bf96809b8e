"""When a new or changed client may first be served. Each test controls the clock and the leases."""

from types import SimpleNamespace

import pytest

from raftstore.gateway import client_table
from raftstore.gateway.client_table import ClientTable
from raftstore.node.gateway_api import GATEWAYS, GatewayReport, Lease, Leases
from raftstore.types import Table
from tests.support.node_parts import FakeClock

LEASE_MS = 1_000


class Store:
    """The part of node vpn-1 that a `ClientTable` uses."""

    def __init__(self):
        self.node = SimpleNamespace(node_id="vpn-1")
        self.drift_ppm = 0
        self.by_node = {"vpn-1": live(0), "vpn-2": live(LEASE_MS)}

    def leases(self):
        return Leases(0, self.by_node)

    def clock_drift_ppm(self):
        return self.drift_ppm

    def names_changed(self, former, later):
        return None


def live(may_act_ms):
    return Lease(is_live=True, has_left=False, may_act_ms=may_act_ms)


@pytest.fixture
def clock(monkeypatch):
    clock = FakeClock()
    monkeypatch.setattr(client_table, "SystemClock", clock)
    return clock


@pytest.fixture
def store():
    return Store()


@pytest.fixture
def table(store):
    return ClientTable(store, {})


def read(table, entries):
    """Make the gateway read the next version of the shared table."""
    table.update(Table(table.version + 1, entries), "client/")


def waited_ms(table, clock):
    """Advance the clock until alice may be served, and return the elapsed time."""
    for ms in range(2 * LEASE_MS):
        if table.is_settled("alice"):
            return ms
        clock.pass_ms(1)
    return None


@pytest.mark.parametrize("holder", ["vpn-1", "vpn-2"])
def test_a_new_client_waits_for_the_longest_lease(table, store, clock, holder):
    """This node's own lease counts too, because a previous process of the node may be running on another machine."""
    store.by_node = {"vpn-1": live(10), "vpn-2": live(10), holder: live(LEASE_MS)}
    read(table, {"client/alice": b"key"})
    assert waited_ms(table, clock) == LEASE_MS


def test_the_wait_allows_for_a_fast_clock_here_and_a_slow_one_there(table, store, clock):
    store.drift_ppm = 10_000
    read(table, {"client/alice": b"key"})
    assert waited_ms(table, clock) == LEASE_MS * 1.02


def test_a_client_waits_again_when_its_own_entry_changes(table, clock):
    read(table, {"client/alice": b"key"})
    clock.pass_ms(LEASE_MS)
    read(table, {"client/alice": b"key", "client/bob": b"key of bob"})
    assert table.is_settled("alice")
    read(table, {"client/alice": b"key of bob"})
    assert waited_ms(table, clock) == LEASE_MS


def test_a_changed_client_waits_for_a_gateway_that_reports_only_later_that_it_has_no_gate(table, store, clock):
    """That gateway may serve the client under its old name, and is lost before it learns of the change."""
    read(table, {})
    read(table, {"client/alice": b"key"})
    table.review_changes()
    read(table, {"client/alice": b"key", GATEWAYS + "vpn-2": GatewayReport(has_gate=False).encode()})
    store.by_node["vpn-2"] = Lease(is_live=False, has_left=False, may_act_ms=0)
    assert waited_ms(table, clock) is None
    read(table, {"client/alice": b"key"})  # An operator orders the failover.
    assert table.is_settled("alice")
