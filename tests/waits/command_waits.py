"""Where commands, `Client` and the page's server wait for a name server, or for one answer of a node."""

import asyncio
import socket
from contextlib import ExitStack
from functools import partial
from ipaddress import ip_address, ip_interface

import pytest

from raftstore.client import NoAnswer, Unreachable
from raftstore.config import Address
from raftstore.manage.backup.recovery import _probe_others
from raftstore.manage.status.missing_addresses import about_missing_addresses
from raftstore.manage.wireguard.hosts import hosts_in_use
from raftstore.manage.wireguard.probing import probe_gateway
from raftstore.page.clients import Selection
from raftstore.page.watch import ClusterWatch
from raftstore.system.lookups import host_name
from raftstore.types import Table
from raftstore.wireguard.clients.entry import CLIENTS, ClientEntry
from raftstore.wireguard.clients.keys import new_key, public_key
from raftstore.wireguard.resolver import addresses_of
from raftstore.wireguard.server_files.of_client import ClientFile
from tests.support.statuses import node_status, peer_status
from tests.waits.outages import NEVER_S, SLOW_S, NameServer, answering, named_cluster, run, silent_at

WIREGUARD = {"address": "198.51.100.10", "clients": ["10.8.0.0/24"], "networks": ["10.0.0.0/24"]}
# One command for each way to find a node: all of them, the first that is ready, and a given one.
COMMANDS = ("status", "session list", "session list --node vpn-2")


async def a_call_times_out(tmp_path, monkeypatch):
    cluster = named_cluster(tmp_path)
    with NameServer(monkeypatch, SLOW_S):
        async with answering(cluster) as node, cluster.at("vpn-1").connect() as client:
            node.hold = asyncio.Event()
            with pytest.raises(NoAnswer, match="no answer in time"):
                await client.create("alice")
            assert node.running == 1
            node.hold.set()


async def a_failed_lookup_means_that_nothing_was_sent(tmp_path, monkeypatch):
    with NameServer(monkeypatch, NEVER_S):
        async with named_cluster(tmp_path).at("vpn-1").connect() as client:
            with pytest.raises(Unreachable, match="name server"):
                await client.create("alice")
            with pytest.raises(Unreachable, match="name server"):
                await anext(client.events())


async def the_last_address_serves_until_dns_names_another(tmp_path, monkeypatch):
    cluster = named_cluster(tmp_path).at("vpn-1")

    async def ask_later():
        await asyncio.sleep(20)
        async with cluster.client(cluster.nodes[0], timeout_s=0.2) as client:
            return (await client.status())["node"]

    with NameServer(monkeypatch, 0) as names:
        async with answering(cluster):
            names.error = socket.EAI_NONAME
            with pytest.raises(Unreachable, match=r"vpn-1\.test does not resolve"):
                await ask_later()
            names.error = None
            names.address = "127.0.0.2"
            with pytest.raises(Unreachable, match="refused"):
                await ask_later()
            names.address = "127.0.0.1"
            assert await ask_later() == "vpn-1"
            for names.error in (socket.EAI_AGAIN, socket.EAI_NONAME, socket.EAI_NODATA, socket.EAI_FAIL):
                assert await ask_later() == "vpn-1"
            names.delay_s = NEVER_S
            assert await ask_later() == "vpn-1"


async def a_command_is_only_delayed(command, tmp_path, monkeypatch):
    cluster = named_cluster(tmp_path)
    with NameServer(monkeypatch, SLOW_S):
        async with answering(cluster):
            done = await run(cluster.config_path, command)
    assert done.exit_code == 0, done.output


async def a_command_blames_the_name_server(command, tmp_path, monkeypatch):
    with NameServer(monkeypatch, NEVER_S):
        done = await run(named_cluster(tmp_path).config_path, command)
    said = " ".join(done.output.split())
    assert done.exit_code != 0 and "vpn-2.test does not resolve: the name server" in said
    assert "raftstore run" not in said and "--timeout" not in said and "Start them" not in said


async def a_command_gives_up_on_silent_nodes(command, tmp_path, monkeypatch):
    cluster = named_cluster(tmp_path)
    with NameServer(monkeypatch, 0), ExitStack() as stack:
        for node in cluster.nodes:
            stack.enter_context(silent_at(node.api.address))
        done = await run(cluster.config_path, command)
    assert done.exit_code != 0 and ("in time" in done.output or "could not connect within" in done.output)


async def a_removal_has_time_left_to_end_the_session(tmp_path, monkeypatch):
    cluster = named_cluster(tmp_path, wireguard=WIREGUARD)
    with NameServer(monkeypatch, SLOW_S):
        async with answering(cluster) as node:
            node.shared_table = Table(1, {CLIENTS + "alice": ClientEntry(new_key(), ("10.8.0.2",), new_key()).pack()})
            await node.create("alice")
            done = await run(cluster.config_path, "wireguard remove alice --node vpn-1")
    assert (done.exit_code, node.sessions["alice"].state.name) == (0, "TERMINATED"), done.output


async def conflicts_with_named_hosts_are_still_found(tmp_path, monkeypatch):
    cluster = named_cluster(tmp_path, wireguard=WIREGUARD)
    with NameServer(monkeypatch, SLOW_S) as names:
        host = ip_address(names.address)
        assert await addresses_of(Address("vpn.test", 51820)) == (host,)
        assert host in (await hosts_in_use(cluster, cluster.config.wireguard, None, {})).named
        names.delay_s = NEVER_S
        assert await addresses_of(Address("other.test", 51820)) == ()


async def only_a_closed_peer_port_is_reported(tmp_path, monkeypatch):
    config = named_cluster(tmp_path).config
    views = {"vpn-1": node_status(peers=[peer_status("vpn-2", address="127.0.0.1:1")])}
    with NameServer(monkeypatch, SLOW_S) as names, silent_at(config.node("vpn-1").peer):
        await host_name("vpn-1.test").resolve()
        names.error = socket.EAI_AGAIN
        assert await about_missing_addresses(views, config) == []
        names.error = None
        [remark] = await about_missing_addresses(views, config)
        assert remark.startswith("vpn-2 is connected to its peers, but")


async def a_stale_name_is_not_taken_for_a_missing_address(tmp_path, monkeypatch):
    config = named_cluster(tmp_path).config
    views = {"vpn-1": node_status(peers=[peer_status("vpn-2", address="127.0.0.9:1")])}
    with NameServer(monkeypatch, 0), silent_at(config.node("vpn-1").peer):
        [remark] = await about_missing_addresses(views, config)
        assert "leads to 127.0.0.1 here, but the peers see vpn-2 at 127.0.0.9" in remark
        assert "bind" not in remark
        assert await about_missing_addresses(views | {"vpn-2": node_status("vpn-2")}, config) == [], "it would say so"


async def a_recovery_names_what_it_could_not_rule_out(tmp_path, monkeypatch):
    config = named_cluster(tmp_path).config
    said = []
    monkeypatch.setattr("raftstore.manage.backup.recovery.HANDSHAKE_TIMEOUT_S", 0.1)  # The kernel keeps this time.
    with NameServer(monkeypatch, SLOW_S) as names, silent_at(config.node("vpn-2").peer):
        assert (_probe_others(config, config.nodes[0], (), said.append), said) == (["vpn-2"], [])
        names.error = socket.EAI_AGAIN
        _probe_others(config, config.nodes[0], (), said.append)
    assert "name server" in said[0] and "vpn-2 is stopped" in said[0]


async def a_probe_tells_the_lookup_from_the_handshake(tmp_path, monkeypatch):
    with NameServer(monkeypatch, 0.15) as names, socket.socket(type=socket.SOCK_DGRAM) as silent:
        silent.bind(("127.0.0.1", 0))
        endpoint = Address("vpn.test", silent.getsockname()[1])
        file = ClientFile("file", new_key(), (ip_interface("10.8.0.2"),), public_key(new_key()), None, endpoint, ())
        [step] = probe_gateway(file, timeout_s=0.2).steps
        assert step.result == "failed" and "lookup" not in step.problem
        names.delay_s = NEVER_S
        [step] = probe_gateway(file, timeout_s=0.2).steps
        assert step.problem == "The lookup of vpn.test timed out."


async def the_page_follows_the_nodes_and_not_the_name_server(tmp_path, monkeypatch):
    cluster = named_cluster(tmp_path)
    watch = ClusterWatch(cluster)

    async def severity_later():
        await asyncio.sleep(20)
        return (await watch.state(Selection.read({})))["severity"]

    with NameServer(monkeypatch, SLOW_S) as names, ExitStack() as stack:
        async with answering(cluster):
            assert await severity_later() == "healthy"
            names.delay_s = NEVER_S
            assert await severity_later() == "healthy"
        for node in cluster.nodes:
            stack.enter_context(silent_at(node.api.address))
        assert await severity_later() == "outage"
    await watch.close()


WAITS = {
    "Client: a slow name server, and then a silent node": a_call_times_out,
    "Client: a silent name server": a_failed_lookup_means_that_nothing_was_sent,
    "Client: a name server that fails later": the_last_address_serves_until_dns_names_another,
    **{f"{each}: a slow name server": partial(a_command_is_only_delayed, each) for each in COMMANDS},
    **{f"{each}: a silent name server": partial(a_command_blames_the_name_server, each) for each in COMMANDS},
    **{f"{each}: silent nodes": partial(a_command_gives_up_on_silent_nodes, each) for each in COMMANDS},
    "status: the peer ports of silent nodes": only_a_closed_peer_port_is_reported,
    "status: a name that leads to a previous address": a_stale_name_is_not_taken_for_a_missing_address,
    "wireguard remove: a slow name server": a_removal_has_time_left_to_end_the_session,
    "wireguard add and member add: a slow name server": conflicts_with_named_hosts_are_still_found,
    "wireguard probe: the name server and the gateway": a_probe_tells_the_lookup_from_the_handshake,
    "recover and restore: the name server and the other nodes": a_recovery_names_what_it_could_not_rule_out,
    "page: the name server and the nodes": the_page_follows_the_nodes_and_not_the_name_server,
}
