"""A gateway checks its kernel state when notified of a change, and on a timer only for state without notifications."""

import logging
import os
import subprocess
from types import SimpleNamespace

import pytest

from jepsen_like.tunnel.user import SERVER
from raftstore.gate.order import programs_before
from raftstore.system.programs import which
from raftstore.testing.network import SHARED
from raftstore.testing.waiting import wait_until
from raftstore.wireguard import restorer
from raftstore.wireguard.clients.entry import ClientEntry
from raftstore.wireguard.kernel import changes, masquerade, notifications, routes
from raftstore.wireguard.kernel.changes import PAUSE_S
from tests.support.foreign_programs import add_tcx_program
from tests.wireguard.host_checks import STATE
from tests.wireguard.remote import some_key

pytestmark = pytest.mark.real_clock

NOTIFIED = [
    "cd /proc/sys/net; for v in 1 0; do echo $v | tee ipv4/ip_forward ipv6/conf/all/forwarding; done",
    f"ip address del {SHARED[0]}/32 dev lo",
    "ip route flush table 5182",
    "ip rule del priority 5182",
    "ip route del 10.20.128.1 dev wg0",
    "ip link set wg0 down; ip link set wg0 up",
    "nft flush ruleset",
]
GLANCED = ["cd /proc/sys/net; echo 0 > ipv4/conf/all/arp_ignore; echo 80 > ipv4/neigh/inner/proxy_delay"]
GLANCED += ["ip maddress del 03:bf:cb:00:71:64 dev outer"]
SWEPT = ["ip neigh del proxy 10.20.128.1 dev inner", "wg set wg0 listen-port 7"]


class Bench:
    """A gateway with one client, whose schedules run on a clock that only the test advances."""

    def __init__(self, gateway, monkeypatch):
        self.gateway = gateway
        self.now_s = 0.0
        self._started = []
        self._monkeypatch = monkeypatch
        monkeypatch.setattr(changes, "time", SimpleNamespace(monotonic=lambda: self.now_s))
        run = subprocess.run
        monkeypatch.setattr(subprocess, "run", lambda words, **more: self._started.append(words) or run(words, **more))

    def start(self, *, sweeps=(), **keys):
        """Of the checks that need no notification, only the named ones run."""
        for name in {"GATE_EVERY_S", "QUICK_CHECK_EVERY_S", "CLIENTS_EVERY_S"}.difference(sweeps):
            self._monkeypatch.setattr(restorer, name, 10**6)
        self._monkeypatch.setattr(changes, "SWEEP_S", 10**6)
        self.gateway.has_gate = True
        self.gateway.start(**keys)
        self.gateway.run(self.gateway.serve(ClientEntry(some_key(), ("10.20.128.1", "fd02::8:1"), SERVER)))
        self.gateway.restore()
        if not sweeps:
            self.settle()

    def round(self, seconds=PAUSE_S):
        """Advance the clock, do what the gateway's loops would, and return the programs that were started."""
        self.now_s += seconds
        self._started.clear()
        self.gateway.run(self._round(self.gateway.path))
        return [" ".join([os.path.basename(words[0]), *words[1:]]) for words in self._started]

    async def _round(self, path):
        if not await path.is_gated(path.gate):
            await path.prepare()
        await path._restorer.restore(len(path._peers))
        await path._guard.watch()
        await path._inspect_if_due()

    def settle(self):
        """The kernel sends a notification when a link-local address passes duplicate address detection."""
        wait_until(lambda: "tentative" not in self.gateway.sh("ip address") and not self.round())


@pytest.fixture
def bench(lone, monkeypatch):
    if which("nft") is None:
        pytest.skip("not installed: nft")
    monkeypatch.setattr("raftstore.wireguard.firewall_watch.CONFIRM_AFTER_S", 0)
    monkeypatch.setattr("raftstore.wireguard.firewall_watch.has_legacy_tables", lambda: False)
    return Bench(lone.first, monkeypatch)


def test_what_the_kernel_reports_is_restored_without_a_sweep_and_then_the_gateway_is_idle(bench):
    gateway = bench.gateway
    bench.start(masquerade=True)
    state = f"{STATE}; nft list ruleset".replace("\n;", "\n")
    whole = gateway.sh(state)
    for script in NOTIFIED:
        gateway.sh(script)
        bench.round()
        assert gateway.sh(state) == whole, script
        bench.settle()

    gateway.sh("tc qdisc del dev outer clsact")
    bench.round(0)
    assert gateway.host.inside(gateway.gate.is_attached)
    bench.settle()


@pytest.mark.parametrize("name", ["raftstore-wg0", "raftstore_access-wg0"])
def test_an_unwanted_table_from_a_saved_ruleset_is_removed_without_a_sweep(bench, name):
    bench.start()
    bench.gateway.sh(f"nft add table inet {name}")
    bench.round()
    assert bench.gateway.sh("nft list tables") == ""
    bench.settle()


def test_a_tcx_program_before_the_gate_is_noticed_although_the_kernel_reports_nothing(bench):
    host = bench.gateway.host
    bench.start()
    add_tcx_program(host, "wg0")
    assert host.inside(lambda: programs_before("/sys/fs/bpf", "vpn-1", "wg0", "ingress"))
    assert bench.round(0) == ["tc -batch -"]
    assert not host.inside(lambda: programs_before("/sys/fs/bpf", "vpn-1", "wg0", "ingress"))
    bench.settle()


def test_arriving_clients_cause_no_check_and_foreign_changes_read_no_client(bench):
    gateway = bench.gateway
    bench.start(mode="floating")
    gateway.run(gateway.carry(some_key(), ("10.20.128.2", "fd02::8:2")))
    gateway.run(gateway.path._guard.follow())
    assert bench.round() == []
    gateway.sh("ip route add 11.0.0.0/8 dev outer proto 186; ip link add container type veth")
    started = bench.round()
    assert "11.0.0.0/8" in gateway.sh("ip route show table 5182")
    assert not [program for program in started if program.startswith("wg") or "proxy" in program]
    bench.settle()


def test_a_firewall_and_a_router_that_appear_later_are_noticed_without_a_sweep(bench):
    gateway = bench.gateway
    bench.start()
    gateway.sh("nft 'table inet closed { chain in { type filter hook input priority 0; policy drop; }; }'")
    bench.round()
    assert "drops client packets" in gateway.problem()
    gateway.sh("nft delete table inet closed; ip route add default via 10.20.128.1 dev inner onlink")
    bench.round()
    assert gateway.problem() is None and not gateway.peers()


def test_a_large_firewall_is_parsed_in_a_child_process_and_read_less_often(bench, monkeypatch):
    gateway = bench.gateway
    bench.start()
    monkeypatch.setattr("raftstore.system.firewall.nftables._rules", None)  # This process cannot parse now.
    bans = "".join(f"ip saddr 198.18.{n // 256}.{n % 256} drop\n" for n in range(2_000))
    chain = f"chain in {{\ntype filter hook input priority 0; policy drop\n{bans}}}"
    gateway.host.run("nft", "-f", "-", text=f"table inet bans {{\n{chain}\n}}")
    bench.round()
    assert "drops client packets" in gateway.problem()
    gateway.sh("nft add rule inet bans in accept")
    assert not [program for program in bench.round() if "ruleset" in program]
    bench.round(60)
    assert gateway.problem() is None


def test_what_sends_no_notification_is_restored_on_a_timer(bench):
    gateway = bench.gateway
    bench.start(sweeps=("QUICK_CHECK_EVERY_S", "CLIENTS_EVERY_S"))
    bench.round()
    whole = gateway.sh(STATE)
    for scripts, seconds in ((GLANCED, restorer.QUICK_CHECK_EVERY_S), (SWEPT, restorer.CLIENTS_EVERY_S)):
        for script in scripts:
            gateway.sh(script)
            bench.round(seconds)
            assert gateway.sh(STATE) == whole, script


@pytest.mark.parametrize("program", ["ip", "nft"])
def test_a_program_that_fails_is_noticed_although_nothing_has_changed(bench, program, tmp_path, monkeypatch):
    gateway = bench.gateway
    bench.start(sweeps=("QUICK_CHECK_EVERY_S",), masquerade=True)
    bench.round()
    (tmp_path / program).write_text("#!/bin/sh\necho out of order >&2; exit 1\n")
    (tmp_path / program).chmod(0o755)
    with monkeypatch.context() as patch:
        patch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
        bench.now_s += restorer.QUICK_CHECK_EVERY_S
        for _ in range(2):
            gateway.run(gateway.path.endpoints())
        assert "out of order" in gateway.problem()
    gateway.run(gateway.path.endpoints())
    assert gateway.problem() is None


def test_a_table_that_nft_prints_differently_does_not_cause_endless_comparisons(bench, monkeypatch):
    listing = masquerade._listing
    monkeypatch.setattr(masquerade, "_listing", lambda table: listing(table).replace("srcnat", "100"))
    bench.start(masquerade=True)
    assert bench.round() == []


def test_without_notifications_a_gateway_polls_and_says_so(bench, monkeypatch, caplog):
    def refuse(*_):
        raise PermissionError(1, "Operation not permitted")

    gateway = bench.gateway
    monkeypatch.setattr(notifications, "_listener", refuse)
    with caplog.at_level(logging.WARNING, "raftstore.gateway"):
        bench.start(sweeps=("GATE_EVERY_S",))
        gateway.sh("ip rule del priority 5182; ip route del 10.20.128.1 dev wg0")
        bench.round()
    assert "5182" in gateway.sh("ip rule") and "10.20.128.1" in gateway.sh("ip route")
    message = "vpn-1 is polling nftables, because it gets no notifications about them: Operation not permitted"
    assert caplog.messages.count(message) == 1


def test_many_clients_and_many_routes_are_compared_less_often(bench, monkeypatch):
    gateway = bench.gateway
    gateway.host.ip(*(f"route add 11.{n // 256}.{n % 256}.0/24 dev outer" for n in range(routes.KEPT_ROUTES_MIN)))
    monkeypatch.setattr(restorer, "COMPARED_CLIENTS_PER_S", 1 / 1_000)
    with_copies = 2 * routes.KEPT_ROUTES_MIN  # The gateway has each route in its own table too.
    monkeypatch.setattr(restorer, "PASSED_ROUTES_PER_S", with_copies / 1_000)
    bench.start(sweeps=("CLIENTS_EVERY_S",))
    bench.settle()
    assert bench.round(1_500) == []
    assert "wg show wg0 dump" in bench.round(1_000)
