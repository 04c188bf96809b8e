"""Clients with a preshared key, a keepalive or an endpoint that the gateway dials, and what is reported about them."""

import asyncio
import logging
import socket
import subprocess
import threading
from dataclasses import replace
from types import SimpleNamespace

import pytest
from prometheus_client import generate_latest

from jepsen_like.tunnel.user import SERVER, received, udp
from raftstore.gateway.installed import DialledEndpoint
from raftstore.node.http.gateway_metrics import gateway_metrics
from raftstore.system.programs import CommandError
from raftstore.testing.network import INSIDE, SERVER_KEY
from raftstore.testing.waiting import wait_until
from raftstore.types import Table
from raftstore.wireguard.clients import entry as clients
from raftstore.wireguard.clients.entry import ClientEntry
from raftstore.wireguard.clients.keys import PresharedKeySeal, new_key
from tests.wireguard.remote import ADDRESSES, LISTENS, Remote, some_key, talk
from tests.wireguard.rig import sh

pytestmark = pytest.mark.real_clock

NEAR = "203.0.113.201"


def test_a_preshared_key_and_a_keepalive_survive_moves_restarts_and_damage(site, monkeypatch, caplog):
    commands, start = [], subprocess.run
    monkeypatch.setattr(subprocess, "run", lambda words, **more: commands.append(words) or start(words, **more))
    caplog.set_level(logging.DEBUG, "raftstore")
    client, gateway = Remote(site.net.near, keepalive=17), site.second
    client.come_to(site.first)
    client.talk_to(site.net.inside)
    client.mute()
    client.come_to(gateway, site.first.give_up(client))
    client.talk_to(site.net.inside)
    whole = gateway.peers()[client.key]
    assert (whole.preshared_key, whole.keepalive) == (client.preshared_key, 17)

    gateway.restart()
    assert gateway.run(gateway.path.endpoints()).keys() == {client.key}
    assert gateway.peers()[client.key] == whole
    for damage in ("preshared-key /dev/null", "persistent-keepalive off"):
        gateway.sh(f"wg set wg0 peer {client.key} {damage}")
        gateway.restore()
        assert gateway.peers()[client.key] == whole
    gateway.sh("ip link set wg0 down")
    gateway.restore()
    client.talk_to(site.net.inside)
    assert gateway.peers()[client.key].is_set_like(whole)
    assert client.preshared_key not in repr((commands, caplog.text, whole, gateway.path.node._runtime.gateway.status()))


def test_a_peer_loses_what_its_entry_no_longer_has_and_is_not_adopted_with_it(lone):
    gateway, key = lone.first, some_key()
    plain = ClientEntry(key, ("10.20.128.2",), SERVER)
    gateway.start()
    sealed = PresharedKeySeal(SERVER_KEY).seal(new_key(), key)
    for more in ({"sealed_key": sealed}, {"keepalive": 9}, {"networks": ("192.168.7.0/24",)}):
        gateway.run(gateway.serve(plain._replace(**more)))
        gateway.path.clients = {key: plain.pack()}
        gateway.restart()
        assert gateway.run(gateway.path.endpoints()).keys() == {f"peer {key}"}
        gateway.run(gateway.serve(plain))
        peer = gateway.peers()[key]
        assert (peer.preshared_key, peer.keepalive, peer.allowed_ips) == (None, 0, {"10.20.128.2/32"})


def test_a_damaged_entry_affects_only_its_own_client(lone):
    gateway = lone.first
    gateway.start(tunnel_addresses=("10.20.128.1",))
    damages = [
        ("sealed_key", PresharedKeySeal(new_key()).seal(new_key(), some_key()), "cannot be decrypted"),
        ("addresses", ("10.20.128.1",), "is in wireguard.tunnel_addresses"),
        *(("sealed_key", value, "") for value in ("?", 7)),
        *(("keepalive", value, "is damaged") for value in (-1, 65_536, "25", 2.5, True)),
        *(("networks", (value,), "is damaged") for value in ("192.168.7.1/24", "10.9.0.0/16\n", 7, "fd09::%a/64")),
        *(("endpoint", value, "is damaged") for value in ("host", "a b:5", "[fe80::1%a]:5", 7, "a:5\n")),
        *(("key", value, "is damaged") for value in ("short", 7)),
    ]
    whole = ClientEntry(some_key(), ("10.20.128.2",), SERVER)
    entries = [whole._replace(key=some_key())._replace(**{name: value}) for name, value, _ in damages]

    async def all_at_once():
        return await asyncio.gather(*map(gateway.serve, (*entries, whole)), return_exceptions=True)

    *refusals, outcome = gateway.run(all_at_once())
    for refusal, damage in zip(refusals, damages, strict=True):
        assert isinstance(refusal, CommandError) and damage[2] in str(refusal), damage
    assert outcome is None and gateway.peers().keys() == {whole.key}


# --- dialing ---------------------------------------------------------------------------------------------------------


def poll_until(gateway, condition):
    def holds():
        gateway.run(gateway.path.endpoints())
        return condition()

    wait_until(holds)


def test_a_client_is_dialed_at_its_last_endpoint_and_then_at_the_configured_one(site, monkeypatch):
    client = Remote(site.net.near, dials=None, endpoint=f"{NEAR}:{LISTENS}")
    client.come_to(site.first)
    client.talk_to(site.net.inside)
    client.mute()
    sh(client.host, "wg set wg0 listen-port 4001")
    client.talk_to(site.net.inside)
    client.come_to(site.second, site.first.give_up(client))
    client.talk_to(site.net.inside)
    assert site.second.run(site.second.path.endpoints()) == {client.key: f"{NEAR}:4001"}

    monkeypatch.setattr("raftstore.wireguard.dialer.FIRST_ANSWER_S", 0)
    remote = site.second.give_up(client)
    sh(client.host, f"wg set wg0 listen-port {LISTENS}")
    client.come_to(site.first, remote)
    poll_until(site.first, lambda: site.first.peers()[client.key].is_connected)
    client.talk_to(site.net.inside)


def test_names_are_resolved_again_and_delay_no_client(lone, monkeypatch):
    records, test_has_ended = {}, threading.Event()

    def look_up(host, *_, **__):
        if host == "slow.example":
            test_has_ended.wait()
        if host not in records:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(0, 0, 0, "", (address, 0)) for address in records[host]]

    for name in ("resolver.LOOKUP_EVERY_S", "dialer.DIAL_EVERY_S"):
        monkeypatch.setattr(f"raftstore.wireguard.{name}", 0.2)
    gateway = lone.first
    gateway.start()
    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    client = Remote(lone.net.near, dials=None, endpoint=f"site.example:{LISTENS}")
    try:
        gateway.run(gateway.serve(ClientEntry(some_key(), ("10.20.128.9",), SERVER, endpoint="slow.example:5")))
        client.come_to(gateway)
        poll_until(gateway, gateway.path.warnings)
        [warning] = gateway.path.warnings()
        assert "cannot resolve the client endpoint site.example" in warning
        records["site.example"] = ["fd01::77", "203.0.113.77"]
        poll_until(gateway, lambda: gateway.peers()[client.key].endpoint == f"203.0.113.77:{LISTENS}")
        records["site.example"] = [NEAR]
        poll_until(gateway, lambda: gateway.peers()[client.key].is_connected)
        client.talk_to(lone.net.inside)
        assert not gateway.path.warnings() and gateway.problem() is None
    finally:
        test_has_ended.set()


def test_a_client_that_falls_silent_is_dialed_again_and_keeps_its_counters(lone, monkeypatch):
    monkeypatch.setattr("raftstore.wireguard.dialer.FIRST_ANSWER_S", 0)
    gateway = lone.first
    gateway.start()
    client = Remote(lone.net.near, endpoint=f"{NEAR}:4001", keepalive=900)
    client.come_to(gateway, f"{NEAR}:{LISTENS}")
    client.talk_to(lone.net.inside)
    before = gateway.peers()[client.key]
    monkeypatch.setattr("raftstore.wireguard.kernel.device.HANDSHAKE_EVERY_S", -1)
    with udp(client.host, NEAR, 4001) as new_place:
        poll_until(gateway, lambda: received(new_place))
    after = gateway.peers()[client.key]
    assert after.is_set_like(before) and after.received_bytes >= before.received_bytes > 0


def test_a_site_is_followed_to_its_new_address_while_its_session_lasts(lone, monkeypatch):
    records = [NEAR]
    monkeypatch.setattr("raftstore.wireguard.resolver.LOOKUP_EVERY_S", 0.2)
    monkeypatch.setattr("raftstore.wireguard.dialer.QUIET_S", 0.5)
    gateway = lone.first
    gateway.start()
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: [(0, 0, 0, "", (records[0], 0))])
    client = Remote(lone.net.near, dials=None, endpoint=f"site.example:{LISTENS}")
    client.come_to(gateway)
    poll_until(gateway, lambda: gateway.peers()[client.key].is_connected)
    client.talk_to(lone.net.inside)
    client.mute()
    gateway.run(gateway.path.endpoints())
    before = gateway.peers()[client.key]

    records[0] = "203.0.113.77"
    sh(client.host, f"ip address del {NEAR}/16 dev outer; ip address add {records[0]}/16 dev outer")
    poll_until(gateway, lambda: gateway.peers()[client.key].endpoint == f"{records[0]}:{LISTENS}")
    assert isinstance(gateway.run(gateway.path.endpoints())[client.key], DialledEndpoint)
    talk(lone.net.inside, INSIDE[0], client.host, ADDRESSES[0])
    proven = gateway.run(gateway.path.endpoints())[client.key]
    assert proven == f"{records[0]}:{LISTENS}" and not isinstance(proven, DialledEndpoint)
    assert gateway.peers()[client.key].last_handshake == before.last_handshake


def test_a_client_that_has_answered_meanwhile_is_not_dialed(lone):
    gateway, client = lone.first, Remote(lone.net.near)
    gateway.start()
    client.come_to(gateway)
    for _ in range(2):  # The first poll predates its handshake, and the second predates its last packets.
        due = replace(gateway.peers()[client.key], endpoint=f"{NEAR}:9")
        client.talk_to(lone.net.inside)
        gateway.host.inside(lambda due=due: gateway.path._path.dial([due]))
        assert gateway.peers()[client.key].endpoint == f"{NEAR}:{LISTENS}"


def test_a_client_that_has_left_is_not_dialed(lone):
    gateway, key = lone.first, some_key()
    gateway.start()
    gateway.run(gateway.serve(ClientEntry(key, ("10.20.128.2",), SERVER, endpoint=f"{NEAR}:9")))
    due = list(gateway.peers().values())
    gateway.run(gateway.path.release(key))
    gateway.host.inside(lambda: gateway.path._path.dial(due))
    assert gateway.peers() == {}


# --- status and metrics ----------------------------------------------------------------------------------------------


def test_bytes_and_states_of_clients_are_reported(lone, monkeypatch):
    gateway = lone.first
    gateway.start()
    node = gateway.path.node
    user = lone.user(lone.net.near)
    for endpoint in (f"{NEAR}:9", f"{NEAR}:10", None):
        gateway.run(gateway.carry(some_key(), endpoint=endpoint))
    gateway.path.clients = {**gateway.path.clients, "damaged": b"?"}
    gateway.path._loops.last_errors["damaged"] = "the client's entry is damaged"
    monkeypatch.setattr(node, "owns", lambda session_id: True)
    monkeypatch.setattr(node, "table", lambda: Table(1, {clients.DISABLED + "bob": b"", clients.CLIENTS + "al": b""}))
    gateway.run(gateway.path.endpoints())

    status = node._runtime.gateway.status()
    _, *counted = next(line for line in gateway.sh("wg show wg0 transfer").splitlines() if user.key in line).split()
    assert 0 < status["clients"][user.key]["received_bytes"] <= int(counted[0])
    assert 0 < status["clients"][user.key]["sent_bytes"] <= int(counted[1])
    metrics = generate_latest(SimpleNamespace(collect=lambda: gateway_metrics(status))).decode()
    for state, count in {"connected": 1, "idle": 2, "never_seen": 1, "refused": 1}.items():
        assert f'raftstore_clients{{state="{state}"}} {count}.0\n' in metrics
    assert "raftstore_clients_disabled 1.0\n" in metrics


def test_a_client_that_connects_starts_a_round_immediately_and_one_that_stays_does_not(lone, monkeypatch):
    """The round reports its endpoint to the cluster. Until then, no successor would know where to reach it."""
    gateway, client, hurried = lone.first, Remote(lone.net.near), []
    gateway.start()
    monkeypatch.setattr(gateway.path._loops, "hurry", hurried.append)
    gateway.run(gateway.carry(some_key(), ("10.20.128.77",)))
    gateway.run(gateway.path._watch_endpoints())
    assert hurried == []
    client.come_to(gateway)
    client.talk_to(lone.net.inside)
    for _ in range(2):
        gateway.run(gateway.path._watch_endpoints())
    assert hurried == ["the data path"]
