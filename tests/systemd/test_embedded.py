"""Follows docs/embed/three-machines.md: a server that embeds its node, under its own user."""

import contextlib
import socket

import pytest

from tests.systemd.machines import PATIENCE_S, Network, until
from tests.systemd.office import GUIDE
from tests.systemd.three_machines import steps_of

EXAMPLE = GUIDE.parents[2] / "examples/tcp_server.py"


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
def talk(lan, address):
    """Yield a function that sends a line to this machine's server, and returns the next one from it."""
    connection = lan.hosts["client"].inside(lambda: socket.create_connection((address, 4500), PATIENCE_S))
    with connection, connection.makefile() as answers:

        def ask(line):
            connection.sendall(f"{line}\n".encode())
            return answers.readline().strip()

        yield ask


def test_a_session_outlives_the_service_of_its_machine(lan):
    desk, second = lan["vpn-1"], lan["vpn-2"]
    for where, commands in steps_of("With an embedded node"):
        for machine in lan.machines.values() if where == "each machine" else [lan[where]]:
            machine.type(commands)
    assert second.type("ps -o user= -C python") == "app"
    assert not second.succeeds("test -e /etc/raftstore -o -e /etc/systemd/system/raftstore@.service")

    with talk(lan, "10.0.0.2") as ask:
        proof = ask("login")
        assert ask("a") == "1 a"
        second.type("systemctl stop app")
    with talk(lan, "10.0.0.3") as ask:
        assert ask(f"{proof} 1\nb") == "2 b"

    desk.type("raftstore cert renew vpn-2")
    assert "replace" in desk.type(
        "ssh 10.0.0.2 runuser -u app -- raftstore unpack - /var/lib/app/node <vpn-2.bundle 2>&1"
    )
    second.type("systemctl start app")
    until(lambda: desk.succeeds("raftstore status"), "the cluster is whole again")
