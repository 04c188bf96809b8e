"""Follows docs/embed/three-machines.md: three nodes as root, each with two uvicorn workers under their own user."""

import contextlib
import re
import socket

import pytest

from tests.systemd.machines import PATIENCE_S, Network, until
from tests.systemd.office import GUIDE
from tests.systemd.three_machines import steps_of

EXAMPLE = GUIDE.parents[2] / "examples/web_worker.py"


@pytest.fixture
def lan(tmp_path):
    with contextlib.ExitStack() as stack:
        network = Network(stack, tmp_path, "lan")
        network.add_host("client", lan="10.0.0.50/24")
        for number in (1, 2, 3):
            machine = network.add_machine(f"vpn-{number}", lan=f"10.0.0.{number}/24")
            machine.write(f"/opt/app/{EXAMPLE.name}", EXAMPLE.read_text())
        network.power_on()
        yield network


@contextlib.contextmanager
def stream(lan, address):
    """Yield the rest of alice's response from this machine, and the process that sends it."""
    with lan.hosts["client"].inside(lambda: socket.create_connection((address, 8000), PATIENCE_S)) as connection:
        connection.sendall(b"GET /alice HTTP/1.0\r\n\r\n")
        with connection.makefile() as response:
            assert " 200 " in response.readline()
            yield response, next(line for line in response if "serves alice" in line).split()[1]


def has_all_workers(desk):
    status = desk.attempt("raftstore status -o json")
    return status.returncode == 0 and len(re.findall(r'"workers_connected": ?2\b', status.stdout)) == 3


def test_workers_run_under_their_own_user_beside_remote_commands(lan):
    desk, second = lan["vpn-1"], lan["vpn-2"]
    *setup, (_, check) = steps_of("With workers")
    for where, commands in setup:
        for machine in lan.machines.values() if where == "each machine" else [lan[where]]:
            machine.type(commands)
    until(lambda: has_all_workers(desk), "each node has two workers")
    desk.type(check)

    with stream(lan, "10.0.0.1") as (previous, _), stream(lan, "10.0.0.2") as (_, pid):
        previous.read()  # This returns only when the first worker has ended the response.
        assert second.type(f"ps -o user= -p {pid}") == "app"
        assert not second.succeeds("runuser -u app cat /etc/raftstore/vpn-2.key")
        assert "cap_chown" not in second.of_unit("CapabilityBoundingSet")
        until(lambda: "local:app" in desk.type("raftstore audit tail -o json"), "the audit trail names the user")

    second.type("sed -i /^SupplementaryGroups/d /etc/systemd/system/raftstore@.service; systemctl daemon-reload")
    second.type(f"systemctl restart {second.unit}")
    status = desk.attempt("raftstore status")
    assert status.returncode == 6
    assert "vpn-2 cannot admit the group of its workers: the node's process is not in that group" in status.stdout
