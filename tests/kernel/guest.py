"""What the checks in the guest share: commands, waiting, and a client that talks to an inside host.

    client ---- eth0   gateways   eth1 ---- inside host

The client and the inside host are network namespaces with these names.
"""

import subprocess
import time
from pathlib import Path

import pytest

VIRTUAL_IP, CLIENT_ENDPOINT = "198.51.100.10", "198.51.100.77"
INSIDE = ("10.0.0.100", "fd00::100")
CLIENT = ("10.0.0.129", "fd00::8:1")  # in the tunnel
GATEWAY_OPTIONS = (
    f"--wireguard --address {VIRTUAL_IP} "
    "--clients 10.0.0.128/25 --clients fd00::8:0/112 --network 10.0.0.0/24 --network fd00::/64"
)
OUT = Path("/run/out")
PATIENCE_S = 90  # three times as long as the watchdog waits
POLL_S = 1


def refuse_other_machines():
    if not Path("/run/job/command").exists():
        pytest.exit("These checks change the whole machine. Run them with tests/kernel/systemd.")


def attempt(command, within=(), given=b""):
    """Run a shell command with these bytes as its standard input. `within` are words that lead to another machine."""
    return subprocess.run([*within, "sh", "-ec", command], input=given, capture_output=True, timeout=PATIENCE_S)


def run(command, within=(), given=b""):
    """Return what a shell command prints. It must succeed."""
    done = attempt(command, within, given)
    assert done.returncode == 0, f"{command}\n{done.stdout.decode()}{done.stderr.decode()}"
    return done.stdout.decode().strip()


def succeeds(command, within=()):
    return attempt(command, within).returncode == 0


def until(condition, what):
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < deadline, f"This did not happen within {PATIENCE_S} s: {what}"
        time.sleep(POLL_S)


def plug_in(outer, inner):
    """Make two devices with these names, which lead to the client and to the inside host."""
    run(f"""
        ip link add {outer} up type veth peer name eth0 netns client
        ip -n client address add {CLIENT_ENDPOINT}/24 dev eth0
        ip -n client link set eth0 up
        ip link add {inner} up type veth peer name eth0 netns inside
        ip -n inside address add {INSIDE[0]}/24 dev eth0
        ip -n inside address add {INSIDE[1]}/64 dev eth0 nodad
        ip -n inside link set eth0 up
    """)


def connect_client(configuration):
    run(
        "umask 077; cat >/root/alice.conf; ip netns exec client wg-quick up /root/alice.conf",
        given=configuration.encode(),
    )


def reaches(host, address):
    """Return whether a ping is answered. The inside host has to ask anew where the client is."""
    return succeeds(f"ip -n inside neigh flush all && ip netns exec {host} ping -c 1 -W 2 {address}")


def wait_for_packets():
    """Wait until packets pass in both directions, by IPv4 and by IPv6."""
    for inside, client in zip(INSIDE, CLIENT, strict=True):
        until(lambda inside=inside: reaches("client", inside), f"the client reaches {inside}")
        until(lambda client=client: reaches("inside", client), f"the inside host reaches {client}")
