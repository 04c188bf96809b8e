"""A gateway notices that it cannot send to its clients, in a real kernel."""

import time
from types import SimpleNamespace

import pytest

from raftstore import Reason, Unavailable
from raftstore.protocol.gateway_names import ASLEEP, NOWHERE
from raftstore.system.programs import CommandError
from raftstore.testing.network import PORT
from raftstore.testing.waiting import wait_until
from raftstore.wireguard import egress
from raftstore.wireguard.counters import CounterWatch
from raftstore.wireguard.egress import EgressCheck
from raftstore.wireguard.kernel import next_hops
from tests.wireguard.remote import Remote
from tests.wireguard.rig import sh

pytestmark = pytest.mark.real_clock

ROUTERS = {4: "203.0.113.201", 6: "fd01::201"}  # the host `near`
FAR = {4: "198.51.100.7:1", 6: "[2001:db8::7]:1"}


@pytest.fixture(autouse=True)
def impatient(monkeypatch):
    monkeypatch.setattr(egress, "CONFIRM_AFTER_S", 0)
    monkeypatch.setattr(next_hops, "ANSWER_S", 0.3)


def checker(gateway, bindings):
    """Return a function that checks the egress path to clients with these bindings, and returns the problem."""

    async def get(session_id):
        return SimpleNamespace(binding=bindings[session_id])

    made = EgressCheck(gateway.settings, lambda: bindings, get)
    return lambda: gateway.run(made.poll()) or (made.check.fault and made.check.fault.why)


@pytest.mark.parametrize("version", ROUTERS)
def test_a_missing_route_and_a_dead_router_show_until_they_are_fixed(lone, version):
    gateway, router = lone.first, ROUTERS[version]
    bindings = {"alice": NOWHERE._replace(remote=FAR[version])}
    problem = checker(gateway, bindings)
    assert "there is no route to" in problem()
    gateway.sh(f"ip route add default via {router}")
    wait_until(lambda: problem() is None)

    lone.net.switch.ip("link set outer-201 nomaster")
    wait_until(lambda: f"the router {router} does not answer on outer" in str(problem()))
    bindings["alice"] = bindings["alice"]._replace(transport_id=ASLEEP)  # as it would be after 3 minutes
    assert problem() is not None
    gateway.sh(f"ip neighbour replace {router} dev outer lladdr 02:00:00:00:00:01 nud permanent")
    assert problem() is None  # The kernel does not need an answer.


def test_a_node_that_has_not_caught_up_has_nothing_to_check(lone):
    async def get(session_id):
        raise Unavailable(Reason.NO_QUORUM, "it has not caught up since its start")

    made = EgressCheck(lone.first.settings, lambda: ["alice"], get)
    lone.first.run(made.poll())
    assert made.check.fault is None


def test_one_client_without_a_route_is_not_a_gateway_fault(lone):
    bindings = {"alice": NOWHERE._replace(remote=FAR[4]), "bob": NOWHERE._replace(remote="203.0.113.77:1")}
    bindings["asleep"] = NOWHERE._replace(transport_id=ASLEEP, remote="198.51.100.8:1")
    problem = checker(lone.first, bindings)
    assert problem() is None
    bindings["carol"] = NOWHERE._replace(remote="198.51.100.9:1")
    assert "there is no route to" in problem()


def test_an_ip_failure_is_not_a_missing_route(lone, monkeypatch):
    monkeypatch.setattr(next_hops, "run", lambda *words, **more: "")
    with pytest.raises(CommandError, match="cannot be checked"):
        checker(lone.first, {"alice": NOWHERE._replace(remote=FAR[4])})()


def test_the_counters_show_a_client_whose_responses_an_output_filter_drops(lone):
    gateway, counters = lone.first, CounterWatch()
    gateway.start()
    rule = f"udp sport {PORT} drop"
    gateway.sh(f"nft 'table inet closed {{ chain out {{ type filter hook output priority 0; {rule}; }}; }}'")
    remote = Remote(lone.net.near)
    remote.come_to(gateway)
    sh(remote.host, "wg set wg0 peer $(wg show wg0 peers) persistent-keepalive 1")

    def look():
        return counters.poll(gateway.peers(), time.monotonic_ns())

    def is_stuck():
        traffic = look()
        assert not traffic.is_heard
        return traffic.stuck == [remote.key]

    wait_until(is_stuck, poll_s=0.3)
    gateway.sh("nft delete table inet closed")
    wait_until(lambda: look() == (True, []), poll_s=0.3)
