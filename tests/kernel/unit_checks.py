"""One gateway as the unit raftstore@vpn-1, under a real systemd and with devices that systemd-networkd configures.

    client ---- eth0   this machine   eth1 ---- inside host

The checks change the whole machine, so they run only in the guest that `tests/kernel/systemd` boots. They know
raftstore as an operator does, by its commands. Each one begins and ends with a gateway that serves the client.
"""

import json
import shutil
import subprocess
import time
from pathlib import Path

import guest
import pytest
from guest import CLIENT_ENDPOINT, INSIDE, VIRTUAL_IP, reaches, run, succeeds, until

UNIT = "raftstore@vpn-1"
CONFIG = Path("/etc/raftstore")
NETWORKD = Path("/etc/systemd/network")
OUTER_NETWORK = "[Match]\nName=eth0\n[Network]\nAddress=198.51.100.1/24\nGateway=198.51.100.254\n"
INNER_NETWORK = "[Match]\nName=eth1\n[Network]\nAddress=10.0.0.1/24\nAddress=fd00::1/64\n"
RESTART_S = 1  # RestartSec of the unit


def unit(name):
    """Return a property of the unit."""
    return run(f"systemctl show --value --property {name} {UNIT}")


def wait_state(state):
    until(lambda: unit("ActiveState") == state, f"the unit is {state}")


def wait_served():
    wait_state("active")
    guest.wait_for_packets()


def wait_configured():
    run("/lib/systemd/systemd-networkd-wait-online --interface eth0:routable --interface eth1:routable")


class Journal:
    """What the node and systemd have said about the unit since this was made."""

    def __init__(self):
        self._start = 0
        self._start = len(self.text())

    def text(self):
        return run(f"journalctl --unit {UNIT} --output cat")[self._start :]

    def wait_for(self, words):
        until(lambda: words in self.text(), f"the journal says '{words}'")


@pytest.fixture(scope="session")
def installed():
    """Put the files in place by hand, and connect a client with wg-quick."""
    guest.refuse_other_machines()
    CONFIG.mkdir()
    (NETWORKD / "eth0.network").write_text(OUTER_NETWORK)
    (NETWORKD / "eth1.network").write_text(INNER_NETWORK)
    run("ip netns add client; ip netns add inside; udevadm trigger /sys/class/net/lo; systemctl start systemd-networkd")
    guest.plug_in("eth0", "eth1")
    wait_configured()
    run(f"""
        raftstore init /root/made --nodes 1 --host 10.0.0.1 {guest.GATEWAY_OPTIONS}
        cd /root/made
        cp cluster.conf ca.pem vpn-1.* operator.* server.key {CONFIG}
        raftstore example raftstore@.service >/etc/systemd/system/raftstore@.service
        systemctl enable --now --no-block {UNIT}
    """)
    until(lambda: (CONFIG / "run/vpn-1.sock").exists() or unit("ActiveState") == "failed", "the node starts")
    assert unit("ActiveState") == "activating", "A node without a cluster must run, and not say that it is ready."
    run("raftstore bootstrap")
    wait_state("active")
    guest.connect_client(run("raftstore wireguard add alice"))


@pytest.fixture(autouse=True)
def journal(request):
    """Begin with a client that is served. If the check fails, pytest shows what the unit has logged."""
    try:
        request.getfixturevalue("installed")
        wait_served()
    except AssertionError:
        print(run(f"journalctl --unit {UNIT} --output cat --lines 30"))
        raise
    made = Journal()
    yield made
    print(made.text())
    run("journalctl --output short-monotonic >/run/out/journal.txt")


def test_the_hardened_unit_makes_a_kernel_device_and_loads_the_gate():
    [device] = json.loads(run("ip -json -details link show wg0"))
    assert device["linkinfo"]["info_kind"] == "wireguard"
    assert "raftstore-vpn-1" in run("tc filter show dev wg0 ingress")
    assert unit("NRestarts") == "0"


def test_the_client_is_served_after_a_stop_and_a_start(journal):
    """The signal must not reach the commands with which the gateway removes its client."""
    run(f"systemctl stop {UNIT}")
    assert unit("Result") == "success"
    assert '"level": "error"' not in journal.text()
    assert run("wg show wg0 peers; ip neigh show proxy") == ""
    run(f"systemctl start {UNIT}")
    assert unit("ActiveState") == "active"
    wait_served()


def test_the_watchdog_is_fed_and_replaces_a_process_that_hangs(journal):
    pid, fed = unit("MainPID"), unit("WatchdogTimestampMonotonic")
    until(lambda: unit("WatchdogTimestampMonotonic") != fed, "the node feeds the watchdog")
    assert unit("MainPID") == pid
    run(f"kill -STOP {pid}")
    until(lambda: not reaches("client", INSIDE[0]), "the gate shuts")
    assert unit("MainPID") == pid
    journal.wait_for("Watchdog timeout")
    until(lambda: unit("MainPID") not in (pid, "0"), "systemd starts another process")
    wait_served()


@pytest.mark.parametrize("command", ["systemctl restart systemd-networkd", "networkctl reconfigure eth0 eth1"])
def test_what_networkd_resets_is_restored(command, tmp_path):
    """It switches proxy_ndp off, and removes proxy entries, routes and rules that it does not know."""
    pid = unit("MainPID")
    changes = tmp_path / "changes"
    with changes.open("w") as file, subprocess.Popen(["ip", "monitor", "netconf"], stdout=file) as monitor:
        try:
            wait_served()  # Meanwhile the monitor starts.
            run(command)
            until(lambda: "eth1 proxy_neigh off" in changes.read_text(), "networkd resets the device")
        finally:
            monitor.kill()
    wait_configured()
    wait_served()
    route = f"ip -json route get {CLIENT_ENDPOINT} ipproto 17 sport 51820"
    until(lambda: json.loads(run(route))[0]["prefsrc"] == VIRTUAL_IP, "handshakes leave from the virtual IP")
    assert unit("MainPID") == pid


def test_devices_and_an_address_that_come_late_are_waited_for(journal):
    """As after a boot, there is no device at all. Then eth1 is there, but has not yet got the node's address."""
    run(f"systemctl stop {UNIT}; for device in eth0 eth1 wg0; do ip link delete $device; done")
    (NETWORKD / "eth1.network").unlink()
    run(f"networkctl reload; systemctl start --no-block {UNIT}")
    journal.wait_for("waits, because it cannot start yet")
    pid = unit("MainPID")
    assert unit("ActiveState") == "activating"

    later = Journal()
    guest.plug_in("eth0", "eth1")
    later.wait_for("there is no such address on this machine")
    (NETWORKD / "eth1.network").write_text(INNER_NETWORK)
    run("networkctl reload")
    until(lambda: "10.0.0.1:7400" in run("ss --listening --tcp --numeric"), "the node listens for its peers")
    wait_served()
    assert unit("MainPID") == pid


def test_a_gateway_that_has_given_up_keeps_trying(journal):
    """For a while `wg` removes no peer. So the gateway cannot get rid of a client that was removed."""
    run("raftstore wireguard add bob")
    until(lambda: len(run("wg show wg0 peers").split()) == 2, "the gateway serves both clients")
    pid, broken = unit("MainPID"), Path("/usr/local/bin/wg")
    refusal = f'case "$INVOCATION_ID $*" in {unit("InvocationID")}*remove*) exit 1 ;; esac'
    broken.write_text(f'#!/bin/sh\n{refusal}\nexec /usr/bin/wg "$@"\n')
    broken.chmod(0o755)
    try:
        succeeds("raftstore wireguard remove bob")  # The node may lose its lease before it answers.
        journal.wait_for("gives up its lease")
    finally:
        broken.unlink()
    wait_served()
    assert len(run("wg show wg0 peers").split()) == 1
    assert unit("MainPID") == pid


def test_a_node_with_damaged_data_stays_down(journal):
    run(f"systemctl stop {UNIT}")
    votes = CONFIG / "data/vpn-1/hard_state"
    whole = shutil.copy(votes, "/root")
    votes.write_bytes(bytes(votes.stat().st_size))
    try:
        assert not succeeds(f"systemctl start {UNIT}")
        time.sleep(3 * RESTART_S)
        assert [unit(name) for name in ("ActiveState", "ExecMainStatus", "NRestarts")] == ["failed", "1", "0"]
        journal.wait_for("damaged")
    finally:
        shutil.copy(whole, votes)
        run(f"systemctl start {UNIT}")
    wait_served()
