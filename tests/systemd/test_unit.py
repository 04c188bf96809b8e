"""One gateway as the manually installed unit raftstore@vpn-1, under faults.

The tests use raftstore as an operator does, through its commands. Each starts and ends with the client being served.
"""

import contextlib
import json
import subprocess

import pytest

from raftstore.testing.devices import uses_kernel
from tests.systemd.machines import until
from tests.systemd.two_cards import CLIENT, CLIENT_ENDPOINT, GATEWAY_OPTIONS, INSIDE, VIRTUAL_IP, TwoCards

UNIT = "raftstore@vpn-1"
ADDRESSES = {"alice": CLIENT[0], "bob": "10.0.0.130"}


class Journal:
    """What the node and systemd have logged for the unit since this object was created."""

    def __init__(self, machine):
        self._machine = machine
        self._start = len(machine.journal())

    def text(self):
        return self._machine.journal()[self._start :]

    def wait_for(self, words):
        until(lambda: words in self.text(), f"the journal says '{words}'")


def wait_served(site):
    site["vpn-1"].wait_state("active")
    site.wait_for_packets()


def clients_of(machine):
    """Return the clients that are peers of the device, if there is one."""
    allowed = machine.type("wg show all allowed-ips")
    return [name for name, address in ADDRESSES.items() if f"{address}/32" in allowed]


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with contextlib.ExitStack() as stack:
        site = TwoCards(stack, tmp_path_factory.mktemp("unit"), gateways=1)
        site.power_on()
        machine = site["vpn-1"]
        machine.type(f"""
            raftstore init made --nodes 1 --host 10.0.0.1 {GATEWAY_OPTIONS}
            mkdir /etc/raftstore
            (cd made; cp cluster.conf ca.pem vpn-1.* operator.* server.key /etc/raftstore)
            raftstore example raftstore@.service >/etc/systemd/system/raftstore@.service
            systemctl enable --now --no-block {UNIT}
        """)
        until(lambda: "raftstore bootstrap" in machine.attempt("raftstore status").stdout, "the node answers")
        assert machine.of_unit("ActiveState") == "activating", "A node without a cluster must not say that it is ready."
        machine.type("raftstore bootstrap")
        machine.wait_state("active")
        machine.type("raftstore wireguard add alice >alice.conf")
        site.client.start_wg_quick(machine.type("cat alice.conf"))
        yield site


@pytest.fixture
def machine(site):
    wait_served(site)
    return site["vpn-1"]


@pytest.fixture
def journal(machine):
    return Journal(machine)


def test_the_hardened_unit_creates_a_device_and_loads_the_gate(machine):
    [device] = json.loads(machine.type("ip -json -details link show wg0"))
    assert device["linkinfo"]["info_kind"] == ("wireguard" if uses_kernel() else "tun")
    assert "raftstore-vpn-1" in machine.type("tc filter show dev wg0 ingress")
    assert machine.of_unit("NRestarts") == "0"
    status = machine.type(f"cat /proc/{machine.of_unit('MainPID')}/status").splitlines()
    assert {"NoNewPrivs:\t1", "CapEff:\t0000008000003400"} <= set(status), "the hardening is not in force"


def test_the_node_has_the_reserve_that_the_container_allows_and_doctor_says_what_is_missing(machine):
    pid = machine.of_unit("MainPID")
    assert machine.of_unit("ControlGroup") == f"/{UNIT}.service"
    assert machine.type(f"cut -d ' ' -f 19 /proc/{pid}/stat").strip() == "-15"
    if not uses_kernel():
        assert machine.type("grep -hs '(wireguard-go)' /proc/[0-9]*/stat | cut -d ' ' -f 19").strip() == "0"
    is_protected = int(machine.type(f"cat /proc/{pid}/oom_score_adj")) < 0
    checks = json.loads(machine.attempt("raftstore doctor -o json").stdout)["checks"]
    assert [check["verdict"] for check in checks if check["name"] == "reserve"] == ["ok" if is_protected else "warning"]


def test_a_program_of_the_node_finds_an_empty_home(machine):
    """`hcloud` exits with "permission denied" if it cannot look for its settings."""
    machine.type("touch /root/secret")
    inside = f"nsenter --mount --target {machine.of_unit('MainPID')} setpriv --bounding-set -all"
    assert "No such file" in machine.type(f"LC_ALL=C {inside} stat /root/secret 2>&1 || true")


def test_the_client_is_served_after_a_stop_and_a_start(site, machine, journal):
    """The signal must not reach the commands with which the gateway removes its client."""
    assert clients_of(machine) == ["alice"]
    machine.type(f"systemctl stop {UNIT}")
    assert machine.of_unit("Result") == "success"
    assert '"level": "error"' not in journal.text()
    assert clients_of(machine) == [] and machine.type("ip neigh show proxy") == ""
    machine.type(f"systemctl start {UNIT}")
    assert machine.of_unit("ActiveState") == "active"
    wait_served(site)


def test_the_watchdog_is_fed_and_replaces_a_process_that_hangs(site, machine, journal):
    pid, fed = machine.of_unit("MainPID"), machine.of_unit("WatchdogTimestampMonotonic")
    until(lambda: machine.of_unit("WatchdogTimestampMonotonic") != fed, "the node feeds the watchdog")
    assert machine.of_unit("MainPID") == pid
    machine.type(f"kill -STOP {pid}")
    until(lambda: not site.reaches(site.client.host, INSIDE[0]), "the gate shuts")
    assert machine.of_unit("MainPID") == pid
    journal.wait_for("Watchdog timeout")
    until(lambda: machine.of_unit("MainPID") not in (pid, "0"), "systemd starts another process")
    wait_served(site)


@pytest.mark.parametrize("command", ["systemctl restart systemd-networkd", "networkctl reconfigure eth0 eth1"])
def test_what_networkd_resets_is_restored(site, machine, command, tmp_path):
    """It disables proxy_ndp, and removes proxy entries, routes and rules that it does not manage."""
    pid = machine.of_unit("MainPID")
    changes = tmp_path / "changes"
    watch = [*machine.host.enter, "ip", "monitor", "netconf"]

    def is_watched():
        machine.type("for value in 1 0; do echo $value >/proc/sys/net/ipv6/conf/lo/proxy_ndp; done")
        return "lo proxy_neigh" in changes.read_text()

    with changes.open("w") as file, subprocess.Popen(watch, stdout=file) as monitor:
        try:
            until(is_watched, "the monitor starts")
            machine.type(command)
            until(lambda: "eth1 proxy_neigh off" in changes.read_text(), "networkd resets the device")
        finally:
            monitor.kill()
    machine.wait_configured()
    until(lambda: machine.type("sysctl -n net.ipv6.conf.eth1.proxy_ndp") == "1", "the gateway switches it on again")
    wait_served(site)
    route = f"ip route get {CLIENT_ENDPOINT} ipproto 17 sport 51820"
    until(lambda: f" src {VIRTUAL_IP} " in machine.attempt(route).stdout, "handshakes leave from the virtual IP")
    assert machine.of_unit("MainPID") == pid


def test_devices_and_an_address_that_appear_late_are_waited_for(site, machine, journal):
    """As after a boot, there is no device at first. Then eth1 exists, but does not have the node's address yet."""
    machine.type(f"systemctl stop {UNIT}; test ! -e /sys/class/net/wg0 || ip link delete wg0")
    machine.unplug()
    machine.type(f"mv /etc/systemd/network/eth1.network /root; networkctl reload; systemctl start --no-block {UNIT}")
    journal.wait_for("there is no network device eth0")
    journal.wait_for("there is no such address on this machine")
    pid = machine.of_unit("MainPID")
    assert machine.of_unit("ActiveState") == "activating"

    machine.plug_in()
    machine.type("ip link set eth1 up")
    until(lambda: machine.succeeds("ip link show wg0"), "the gateway makes its device")
    machine.type("mv /root/eth1.network /etc/systemd/network; networkctl reload")
    until(lambda: "10.0.0.1:7400" in machine.type("ss --listening --tcp --numeric"), "the node listens for its peers")
    wait_served(site)
    assert machine.of_unit("MainPID") == pid


def test_a_gateway_that_has_given_up_keeps_trying(site, machine, journal):
    """For a while `wg` removes no peer, so the gateway cannot get rid of a deleted client."""
    machine.type("raftstore wireguard add bob")
    until(lambda: clients_of(machine) == ["alice", "bob"], "the gateway serves both clients")
    pid = machine.of_unit("MainPID")
    refusal = f'case "$INVOCATION_ID $*" in {machine.of_unit("InvocationID")}*remove*) exit 1 ;; esac'
    machine.write("/usr/local/bin/wg.new", f'#!/bin/sh\n{refusal}\nexec /usr/bin/wg "$@"\n', 0o755)
    machine.type("mv /usr/local/bin/wg.new /usr/local/bin/wg")
    try:
        machine.attempt("raftstore wireguard remove bob")  # The node may lose its lease before it answers.
        journal.wait_for("gives up its lease")
    finally:
        machine.type("rm /usr/local/bin/wg")
    until(lambda: "bob" not in clients_of(machine), "the gateway gets rid of the client")
    wait_served(site)
    assert clients_of(machine) == ["alice"]
    assert machine.of_unit("MainPID") == pid


def test_a_node_with_damaged_data_stays_down(site, machine, journal):
    """A service that is going to be restarted is "activating", and never "failed"."""
    machine.type(f"systemctl stop {UNIT}")
    votes = machine.path("/etc/raftstore/data/vpn-1/hard_state")
    whole = votes.read_bytes()
    votes.write_bytes(bytes(len(whole)))
    try:
        assert not machine.succeeds(f"systemctl start {UNIT}")
        journal.wait_for("damaged")
        names = ("ActiveState", "ExecMainStatus", "NRestarts")
        assert [machine.of_unit(name) for name in names] == ["failed", "1", "0"]
    finally:
        votes.write_bytes(whole)
        machine.type(f"systemctl start {UNIT}")
    wait_served(site)
