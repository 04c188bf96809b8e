"""A gateway notices a firewall that drops its clients' packets, and the rules in docs/run/firewalls.md fix it."""

import contextlib
import re
import socket
from dataclasses import replace
from ipaddress import ip_network

import pytest

from jepsen_like.tunnel.user import ARRIVES_S
from raftstore.config import WireguardTable
from raftstore.system.firewall.iptables import parse_table
from raftstore.system.firewall.model import Packet
from raftstore.system.programs import which
from raftstore.testing.network import CLIENTS, INSIDE
from raftstore.wireguard.firewall_watch import FirewallWatch
from raftstore.wireguard.kernel import inspection
from raftstore.wireguard.kernel.findings import Impact
from raftstore.wireguard.kernel.firewall.checks import findings_in
from tests.wireguard.documented import UFW, rules_of_the_page

pytestmark = pytest.mark.real_clock

DOCKER = """
    echo 1 > /proc/sys/net/ipv4/ip_forward
    iptables -P FORWARD DROP; iptables -N DOCKER-USER; iptables -A DOCKER-USER -j RETURN
    iptables -A FORWARD -j DOCKER-USER
    iptables -A FORWARD -o docker0 -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
    iptables -A FORWARD -i docker0 ! -o docker0 -j ACCEPT
"""
NFTABLES = "nft 'table inet filter { chain forward { type filter hook forward priority 0; policy drop; }; }'"
FIREWALLS = {
    "nftables": ("nft", NFTABLES),
    "iptables": ("iptables", "iptables -P FORWARD DROP"),
    "ufw": ("ufw", UFW),
    "Docker hosts": ("iptables", DOCKER),
}


@pytest.fixture(autouse=True)
def no_second_thoughts(monkeypatch):
    monkeypatch.setattr("raftstore.wireguard.firewall_watch.CONFIRM_AFTER_S", 0)


def switch_on(gateway, firewall):
    program, script = FIREWALLS[firewall]
    if which(program) is None:
        pytest.skip(f"not installed: {program}")
    gateway.sh(script)


def inspect(gateway):
    gateway.run(gateway.path._inspect())
    return gateway.problem(), gateway.path.warnings()


def test_packets_that_keep_passing_overrule_the_parsed_rules(lone):
    """The probes are faked here, so that a table that drops everything can simulate one that is misread."""
    gateway = lone.first
    gateway.start()
    switch_on(gateway, "nftables")
    settings = gateway.path._settings
    ends = ip_network(ip_network(CLIENTS[0])[1]), ip_network(INSIDE[0])
    probe = Packet("forward", settings.device, settings.inner, *ends, "udp", "new", settings.port)

    def findings(passed):
        watch = FirewallWatch(settings, passed, gateway.path._changes)
        gateway.run(watch.inspect())
        return [finding for finding in watch.findings if finding.severity is not Impact.NOTE]

    before_the_rule = [[probe]] * 3
    assert findings(list)
    assert findings(lambda: before_the_rule.pop() if before_the_rule else [])
    assert not findings(lambda: [probe])


@pytest.mark.parametrize("firewall", FIREWALLS)
def test_a_download_survives_a_move_with_the_rules_in_the_guide(site, firewall):
    """The client is silent after the move, so the first packet that the next gateway sees is the server's."""
    for gateway in site.gateways:
        switch_on(gateway, firewall)
        gateway.sh(rules_of_the_page(firewall))
        assert inspect(gateway) == (None, [])
    user = site.user(site.net.near)
    with contextlib.ExitStack() as stack:
        listener = stack.enter_context(site.net.inside.inside(lambda: socket.create_server((INSIDE[0], 0))))
        reader = stack.enter_context(
            site.net.near.inside(lambda: socket.create_connection(listener.getsockname(), ARRIVES_S))
        )
        writer = stack.enter_context(listener.accept()[0])
        site.second.take(user, site.first.give_up(user))
        writer.sendall(bytes(20_000))
        with reader.makefile("rb") as download:
            assert download.read(20_000) == bytes(20_000)


@pytest.mark.parametrize("firewall", FIREWALLS)
def test_a_gateway_that_forwards_nothing_is_unhealthy_until_its_advice_is_followed(lone, firewall):
    gateway = lone.first
    gateway.start()
    assert inspect(gateway) == (None, [])
    switch_on(gateway, firewall)
    for _ in range(2 if firewall == "ufw" else 1):  # ufw also drops packets to the port.
        problem, _ = inspect(gateway)
        assert "the firewall" in problem
        gateway.sh("\n".join(re.findall("`(.*?)`", problem)))
    assert inspect(gateway) == (None, [])
    lone.user(lone.net.near).talk()


def test_rules_that_cannot_be_read_stop_no_gateway(lone, tmp_path, monkeypatch):
    (tmp_path / "nft").write_text("""#!/bin/sh\necho '{"nftables": [{"table": {"family": "ip"}}]}'\n""")
    (tmp_path / "nft").chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    lone.first.start()
    assert inspect(lone.first) == (None, [])
    [finding] = lone.first.host.inside(lambda: inspection.check_firewall(lone.first.settings))
    assert "cannot be read" in finding.problem


@pytest.mark.parametrize(("masquerade", "impact"), [(True, Impact.WARNS), (False, Impact.NOTE)])
def test_a_crashing_nft_is_explained_before_the_nat_needs_it(lone, tmp_path, monkeypatch, masquerade, impact):
    lone.first.start(masquerade=masquerade)
    (tmp_path / "nft").write_text("#!/bin/sh\nulimit -c 0; kill -SEGV $$\n")
    (tmp_path / "nft").chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    [finding] = lone.first.host.inside(lambda: inspection.check_firewall(lone.first.settings))
    assert finding.severity is impact
    assert re.search("was killed by a signal .Segmentation fault.*newer `nft`", finding.problem)


ANSWERS = "ct state established,related accept"
BOTH = "iifname wg0 accept; oifname wg0 accept"
CHAINS = {
    f"policy drop; {ANSWERS}; iifname wg0 accept": "download stalls",
    'policy drop; ct state vmap { established : accept, invalid : drop }; iifname "wg*" accept': "download stalls",
    f"policy drop; {ANSWERS}; iifname wg0 oifname outer accept": "blocks clients",
    "policy drop; iifname wg0 accept": "only each other",
    "policy drop; iifname wg0 oifname inner accept": "drops forwarded packets",
    f"policy drop; {ANSWERS}; meta l4proto 1 accept; iifname docker0 accept": "drops forwarded packets",
    f"policy drop; {ANSWERS}; ip saddr 172.17.0.0/16 accept": "blocks clients",  # Such a host could reach clients.
    f"policy drop; {ANSWERS}; ip saddr 10.20.128.0/17 ct state new accept": "download stalls",
    f"policy drop; {ANSWERS}; ip saddr 10.20.128.2-10.20.128.99 accept": "download stalls",
    f"policy drop; {ANSWERS}; ip saddr 10.20.0.2-10.20.128.99 accept": None,
    f"policy accept; {ANSWERS}; ip saddr != 10.20.128.0/17 drop": "download stalls",
    f"policy drop; {ANSWERS}; ip daddr 10.20.128.0/17 accept": "blocks clients",
    "policy drop; ip saddr 10.20.128.0/17 accept; ip daddr 10.20.128.0/17 accept": None,
    "policy accept; jump other; counter reject": "drops forwarded packets",
    "policy drop; goto other; accept": "drops forwarded packets",
    f"policy drop; jump other; {BOTH}": None,
    "policy drop; ip saddr 10.20.0.0/16 accept": None,
    "policy drop; iifname wg0 tcp dport 443 accept; oifname wg0 tcp sport 443 accept": None,
    "policy drop; ip saddr @friends accept": None,
    "policy drop; meta mark 7 accept": None,
    "policy drop; ct state untracked accept": None,
    f"policy accept; {ANSWERS}; ct status dnat accept; reject": "drops forwarded packets",
    "policy accept; ip6 saddr != fd00::/8 drop; ip saddr 10.20.128.7 drop; limit rate over 9/second drop": None,
}


def test_only_what_nftables_definitely_drops_is_reported(lone):
    gateway = lone.first
    gateway.start(mode="floating", clients=("10.20.128.0/17",))
    for chain, expected in CHAINS.items():
        others = "set friends { type ipv4_addr; }; chain other { iifname eth9 accept; }"
        table = f"table inet t {{ {others}; chain c {{ type filter hook forward priority 0; {chain}; }}; }}"
        gateway.host.run("nft", "-f", "-", text=f"flush ruleset\n{table}")
        found = gateway.host.inside(lambda: inspection.check_firewall(gateway.settings))
        assert len(found) == (expected is not None), chain
        assert all(expected in finding.problem for finding in found), chain
        assert all((f.severity is Impact.UNHEALTHY) == (expected == "drops forwarded packets") for f in found), chain


@pytest.mark.parametrize(
    ("version", "rules", "severity"),
    [
        (4, "-A FORWARD ! -i wg0 -j ACCEPT", Impact.UNHEALTHY),
        (4, '-A FORWARD -i eth9 -m comment --comment "-j ACCEPT" -j ACCEPT', Impact.UNHEALTHY),
        (4, "-A FORWARD -j LOG\n-A FORWARD -s 192.0.2.0/24 -d 192.0.2.0/24 -j ACCEPT", Impact.UNHEALTHY),
        (4, "-A FORWARD -i wg+ -j ACCEPT\n-A FORWARD -d 10.0.0.0/8 -j ACCEPT", None),
        (4, "-A FORWARD -m set --match-set friends src -j ACCEPT", None),
        (4, "-A FORWARD -m conntrack --ctstate RELATED,ESTABLISHED,DNAT -j ACCEPT", Impact.UNHEALTHY),
        (4, "-A FORWARD -m conntrack --ctstate UNTRACKED -j ACCEPT", None),
        (6, "", Impact.WARNS),
    ],
)
def test_only_what_iptables_definitely_drops_is_reported(version, rules, severity):
    settings = WireguardTable(address="198.51.100.10", clients=("10.0.0.128/25", "fd00::/112"))
    table = parse_table("iptables", version, f":INPUT ACCEPT [0:0]\n:FORWARD DROP [0:0]\n{rules}")
    found = findings_in([table], settings, ["eth1", "eth0"])
    assert [finding.severity for finding in found] == ([] if severity is None else [severity])


@pytest.mark.parametrize("version", [4, 6])
@pytest.mark.parametrize(
    ("rules", "expected"),
    [
        (["-s {clients} -m conntrack --ctstate NEW"], "download stalls"),
        (["-m iprange --src-range {span}"], "download stalls"),
        (["-s {clients}", "-s {other} -m policy --dir in --pol ipsec"], "download stalls"),
        (["-s {wider}"], "download stalls"),
        (["-d {clients}"], "blocks clients"),
        (["-m iprange --dst-range {span}"], "blocks clients"),
        (["-s {clients} -d {clients}"], "from reaching"),
        (["-s {clients}", "-d {clients}"], None),
        (["-s {clients}", "-s {lan} -d {clients}"], None),
        (["-s {clients}", "-s {host}"], None),
        (["-s {clients} -d {other}", "-s {other} -d {clients}"], None),
        (["-i wg0", "-s {other}"], None),  # The named network may be behind a client.
    ],
)
def test_a_rule_for_the_clients_range_accepts_nothing_for_other_hosts(version, rules, expected):
    names = ("clients", "span", "wider", "lan", "host", "other")
    values = {
        4: ("10.8.0.0/24", "10.8.0.2-10.8.0.99", "10.8.0.0/16", "10.0.0.0/24", "10.0.0.5/32", "10.48.0.0/16"),
        6: ("fd08::/64", "fd08::2-fd08::99", "fd08::/48", "fd00::/64", "fd00::5/128", "fd48::/64"),
    }
    named = dict(zip(names, values[version], strict=True))
    lines = [f"-A FORWARD {rule.format(**named)} -j ACCEPT" for rule in ("-m state --state ESTABLISHED", *rules)]
    table = parse_table("iptables", version, "\n".join([":FORWARD DROP [0:0]", *lines]))
    settings = WireguardTable(mode="floating", clients=(named["clients"],), networks=(named["lan"],))
    found = findings_in([table], settings, ["eth1", "eth0"])
    assert [expected in finding.problem for finding in found] == ([] if expected is None else [True])
    assert all(finding.severity is Impact.WARNS for finding in found)


def test_clients_may_be_meant_to_reach_only_those_of_another_range():
    settings = WireguardTable(mode="floating", clients=("10.8.0.0/24", "10.9.0.0/24"))
    rules = "-A FORWARD -s 10.8.0.0/24 -d 10.9.0.0/24 -j ACCEPT\n-A FORWARD -s 10.9.0.0/24 -d 10.8.0.0/24 -j ACCEPT"
    found = findings_in([parse_table("iptables", 4, f":FORWARD DROP [0:0]\n{rules}")], settings, ["eth0"])
    assert {finding.severity for finding in found} == {Impact.NOTE}


def test_clients_may_be_meant_to_reach_only_the_internet():
    settings = WireguardTable(address="198.51.100.10", clients=("10.0.0.128/25",), networks=("0.0.0.0/0",))
    rules = ":FORWARD DROP [0:0]\n-A FORWARD -i wg0 -o eth0 -j ACCEPT\n-A FORWARD -i eth0 -o wg0 -j ACCEPT"
    [finding] = findings_in([parse_table("iptables", 4, rules)], settings, ["eth1", "eth0"])
    assert finding.severity is Impact.NOTE


HUB = "-A FORWARD -i wg0 -o wg0 -j ACCEPT"
TUNNEL_ADDRESS = {"tunnel_addresses": ("10.8.0.1",)}


@pytest.mark.parametrize(
    ("keys", "rules", "severity"),
    [
        ({}, HUB, Impact.NOTE),
        ({"networks": ("10.8.0.0/25",)}, HUB, Impact.NOTE),
        ({"networks": ("10.0.0.0/24",)}, HUB, Impact.WARNS),
        (TUNNEL_ADDRESS, "", Impact.NOTE),
        ({**TUNNEL_ADDRESS, "networks": ("0.0.0.0/0",)}, "", Impact.WARNS),
        ({"networks": ("198.51.100.10/32",)}, "", Impact.NOTE),
        (TUNNEL_ADDRESS, "-A INPUT -i wg0 -j DROP", Impact.UNHEALTHY),
        ({"networks": ("10.0.0.0/24",)}, "", Impact.UNHEALTHY),
    ],
)
def test_clients_may_be_meant_to_reach_only_each_other_or_the_gateway(keys, rules, severity):
    settings = WireguardTable(mode="floating", address="198.51.100.10", clients=("10.8.0.0/24",), **keys)
    table = parse_table("iptables", 4, f":INPUT ACCEPT [0:0]\n:FORWARD DROP [0:0]\n{rules}")
    found = findings_in([table], settings, ["eth1", "eth0"])
    assert [finding.severity for finding in found] == [severity]


ONLY_ANSWERS = "-A FORWARD -i wg0 -j ACCEPT\n-A FORWARD -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT"
OPEN_PORT = "-A INPUT -p udp --dport 51820 -j ACCEPT"
OWN_DNS = {"tunnel_addresses": ("10.8.0.1",), "dns": ("10.8.0.1", "example.org")}


@pytest.mark.parametrize(
    ("keys", "rules", "expected"),
    [
        ({}, OPEN_PORT, "download stalls"),
        ({"masquerade": True}, OPEN_PORT, None),
        ({"masquerade": True, "mode": "shared"}, OPEN_PORT, "each other only while one gateway serves both"),
        ({"masquerade": True, "mode": "shared"}, f"{OPEN_PORT}\n-A FORWARD -s 10.8.0.0/24 -j ACCEPT", None),
        ({"masquerade": True, "address": ""}, "", "UDP port 51820"),
        ({"masquerade": True}, "-A INPUT -s 10.8.0.0/24 -j ACCEPT", "UDP port 51820"),
        ({"masquerade": True, "health_port": 8080}, f"{OPEN_PORT}\n-A INPUT -s 10.8.0.0/24 -j ACCEPT", "TCP port 8080"),
        ({"masquerade": True, "address": ""}, "-A INPUT -d 10.0.0.1/32 -j ACCEPT", None),
        ({"masquerade": True, "health_port": 8080}, OPEN_PORT, "TCP port 8080"),
        ({"masquerade": True, "health_port": 8080}, f"{OPEN_PORT}\n-A INPUT -s 192.0.2.0/24 -j ACCEPT", None),
        ({"masquerade": True, **OWN_DNS}, OPEN_PORT, "DNS queries to 10.8.0.1"),
        ({"masquerade": True, **OWN_DNS}, f"{OPEN_PORT}\n-A INPUT -i wg0 -j ACCEPT", None),
        ({"masquerade": True, **OWN_DNS, "dns": ("10.0.0.53",)}, OPEN_PORT, None),
    ],
)
def test_what_a_gateway_with_one_interface_needs_depends_on_its_keys(keys, rules, expected):
    usual = {"mode": "floating", "address": "198.51.100.10", "clients": ("10.8.0.0/24",), "inner": "eth0"}
    settings = WireguardTable(**usual | keys)
    table = parse_table("iptables", 4, f":INPUT DROP [0:0]\n:FORWARD DROP [0:0]\n{ONLY_ANSWERS}\n{rules}")
    found = findings_in([table], settings, ["eth0"], [ip_network("10.0.0.1")])
    assert [expected in finding.problem for finding in found] == ([] if expected is None else [True])


@pytest.mark.parametrize("firewall", FIREWALLS)
def test_the_advice_fixes_the_firewall_behind_a_balancer_with_nat_and_dns(lone, firewall):
    gateway = lone.first
    keys = {"mode": "balanced", "address": "", "inner": "outer", "masquerade": True, "health_port": 8080, **OWN_DNS}
    settings = replace(gateway.settings, clients=("10.8.0.0/24",), **keys)
    switch_on(gateway, firewall)
    if firewall == "nftables":
        gateway.sh("nft 'table inet filter { chain input { type filter hook input priority 0; policy drop; }; }'")
    elif firewall in ("iptables", "Docker hosts"):
        gateway.sh("iptables -P INPUT DROP; ip -6 address flush dev outer")
    found = gateway.host.inside(lambda: inspection.check_firewall(settings))
    assert len(found) == 4
    gateway.sh("\n".join(command for finding in found for command in re.findall("`(.*?)`", finding.remedy)))
    assert gateway.host.inside(lambda: inspection.check_firewall(settings)) == []


@pytest.fixture
def only_nft(monkeypatch):
    """The gateway finds no iptables, as in a container whose host has it."""
    monkeypatch.setattr("raftstore.system.firewall.listing.which", lambda name: which(name) if name == "nft" else None)


def advice_with_nat(gateway):
    settings = replace(gateway.settings, clients=("10.8.0.0/24",), mode="floating", masquerade=True)
    found = gateway.host.inside(lambda: inspection.check_firewall(settings))
    return [command for finding in found for command in re.findall("`(.*?)`", finding.remedy)]


@pytest.mark.parametrize(
    ("rules", "beginning"),
    [
        (DOCKER, "iptables -I DOCKER-USER "),
        (
            "iptables -P FORWARD DROP; iptables -A FORWARD -i eth9 -m state --state NEW -j ACCEPT",
            "iptables -I FORWARD ",
        ),
    ],
    ids=["Docker", "an extension"],
)
def test_a_table_of_iptables_gets_its_commands_without_that_program(lone, only_nft, rules, beginning):
    gateway = lone.first
    switch_on(gateway, "iptables")
    gateway.sh(rules)
    commands = advice_with_nat(gateway)
    assert [command.startswith(beginning) for command in commands] == [True, True]
    gateway.sh("\n".join(commands))
    assert advice_with_nat(gateway) == []
    assert "-P FORWARD DROP" in gateway.sh("iptables -S FORWARD")


def test_a_table_of_ufw_gets_its_commands_without_iptables(lone, only_nft):
    switch_on(lone.first, "ufw")
    lone.first.sh("ufw logging off; iptables -F ufw-before-forward")  # For `nft`, these rules might accept anything.
    assert advice_with_nat(lone.first) == ["ufw route allow in on wg0"]


@pytest.mark.parametrize(
    ("table", "chain", "beside"),
    [("ip filter", "FORWARD", ""), ("inet filter", "FORWARD", DOCKER), ("ip filter", "forward", DOCKER)],
    ids=["the names of iptables", "another family", "in Docker's table"],
)
def test_a_native_chain_gets_commands_for_nft(lone, only_nft, table, chain, beside):
    gateway = lone.first
    switch_on(gateway, "iptables")
    gateway.sh(f"nft flush ruleset\n{beside.replace('-P FORWARD DROP', '-P FORWARD ACCEPT')}")
    rules = "type filter hook forward priority 0; policy drop; iifname eth9 ct state new counter accept"
    gateway.host.run("nft", f"table {table} {{ chain {chain} {{ {rules}; }}; }}")
    commands = advice_with_nat(gateway)
    assert [command.startswith(f"nft insert rule {table} {chain} ") for command in commands] == [True, True]


FIREWALLD = """table inet firewalld {
    chain filter_INPUT {
        type filter hook input priority filter + 10; policy accept;
        ct state established,related accept
        ct status dnat accept
        reject with icmpx admin-prohibited
    }
    chain filter_FORWARD { type filter hook forward priority filter + 10; ct status dnat accept; reject; }
}"""
REDIRECT = "table ip n { chain p { type nat hook prerouting priority dstnat; udp dport 53 redirect to :51820; }; }"


def test_firewalld_is_judged_and_gets_its_own_commands(lone):
    gateway = lone.first
    settings = replace(gateway.settings, clients=("10.20.128.0/17",))
    gateway.host.run("nft", "-f", "-", text=FIREWALLD)
    port, forward = gateway.host.inside(lambda: inspection.check_firewall(settings))
    assert "UDP port 51820" in port.problem and "--add-port=51820/udp" in port.remedy
    commands = re.findall("`(.*?)`", port.remedy + forward.remedy)
    assert {command.split()[0] for command in commands} == {"firewall-cmd"}

    gateway.host.run("nft", "-f", "-", text=REDIRECT)  # Now the port may be open to clients.
    assert gateway.host.inside(lambda: inspection.check_firewall(settings)) == [forward]


@pytest.mark.parametrize("has_dnat", [False, True])
def test_an_iptables_rule_for_dnat_opens_the_port_only_if_there_is_dnat(has_dnat):
    table = parse_table("iptables", 4, ":INPUT DROP [0:0]\n-A INPUT -m conntrack --ctstate DNAT -j ACCEPT")
    table.has_dnat = has_dnat
    found = findings_in([table], WireguardTable(address="198.51.100.10", clients=("10.8.0.0/24",)), ["eth0"])
    assert len(found) == (not has_dnat)
