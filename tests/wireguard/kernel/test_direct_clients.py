"""A gateway warns about clients that dial its own address, because they would not follow a failover."""

from ipaddress import ip_address

import pytest

from raftstore.gate import BpfDeniedError
from raftstore.system import bpf
from raftstore.testing.network import PORT, SHARED
from raftstore.wireguard.kernel.direct_clients import warnings_of
from tests.wireguard.remote import LISTENS, Remote
from tests.wireguard.rig import sh

OWN = {4: "203.0.113.1", 6: "[fd01::1]"}


def warnings(gateway):
    gateway.run(gateway.path.endpoints())
    return [warning for warning in gateway.path.warnings() if "own address" in warning]


def connect(site, host, **fields):
    client = Remote(site.net.near, dials=f"{host}:{PORT}", **fields)
    client.come_to(site.first)
    client.talk_to(site.net.inside)
    return client


def reconnect(site, client, host):
    """End the session, as `wg-quick down` does, and dial this host."""
    without_endpoint = sh(client.host, "wg showconf wg0 | grep -v Endpoint")
    client.host.run("wg", "setconf", "wg0", "/dev/stdin", text=f"{without_endpoint}Endpoint = {host}:{PORT}\n")
    client.talk_to(site.net.inside)


@pytest.mark.real_clock
@pytest.mark.parametrize("mode", ["shared", "balanced"])
def test_a_direct_client_is_named_until_it_dials_the_virtual_ip_or_leaves(lone, mode):
    gateway = lone.first
    gateway.start(mode=mode)
    lone.net.near.ip(f"route add {SHARED[0]} via {OWN[4]}")
    client = connect(lone, OWN[4])
    [warning] = warnings(gateway)
    assert f"({OWN[4]})" in warning and client.key in warning and "AAAA" in warning
    reconnect(lone, client, SHARED[0])
    assert not warnings(gateway)
    reconnect(lone, client, OWN[6])
    assert "(fd01::1)" in warnings(gateway)[0]

    gateway.restart()
    assert warnings(gateway)
    gateway.give_up(client)
    assert not warnings(gateway)


@pytest.mark.real_clock
def test_clients_that_do_follow_are_not_named(lone, monkeypatch):
    gateway = lone.first
    gateway.start()
    site = connect(lone, OWN[6], endpoint=f"[fd01::201]:{LISTENS}")
    assert not warnings(gateway)

    gateway.give_up(site)
    site.entry = site.entry._replace(endpoint=None)
    site.come_to(gateway)
    reconnect(lone, site, OWN[6])
    assert warnings(gateway)
    with monkeypatch.context() as patch:  # The client has been away for a long time.
        patch.setattr("raftstore.wireguard.kernel.device.HANDSHAKE_EVERY_S", -1)
        assert not warnings(gateway)

    gateway.sh("ip address add fd01::1/128 dev lo nodad")  # like an anycast address
    gateway.restore()
    assert not warnings(gateway)


@pytest.mark.real_clock
def test_behind_a_translating_balancer_each_client_arrives_at_the_gateways_own_address(lone):
    lone.first.start(mode="balanced", address="")
    connect(lone, OWN[4])
    assert not warnings(lone.first)


@pytest.mark.real_clock
def test_without_ebpf_the_other_ip_version_is_still_noticed(lone, monkeypatch):
    def deny(*_):
        raise BpfDeniedError("this process is not allowed to use BPF")

    monkeypatch.setattr(bpf, "_bpf", deny)
    lone.first.start()
    client = connect(lone, OWN[6])
    [warning] = warnings(lone.first)
    assert "(IPv6)" in warning
    reconnect(lone, client, SHARED[0])
    assert not warnings(lone.first)


def test_thousands_of_clients_make_one_short_warning():
    [warning] = warnings_of({f"c{number:04}": ip_address("fd01::1") for number in range(5_000)}, SHARED[0])
    assert "(fd01::1)" in warning and "c0000, c0001, c0002 and 4997 more" in warning
