"""The `wireguard.health_port` listener, on a dedicated host."""

import contextlib
import socket
from types import SimpleNamespace

import pytest

from jepsen_like.cluster.namespaces import why_no_namespaces
from jepsen_like.tunnel.user import ARRIVES_S
from raftstore.doctor import Verdict
from raftstore.doctor.gateway import check_health_port
from raftstore.errors import TransportError
from raftstore.node import health_port
from raftstore.node.health_port import PROBE_BYTES_MAX, PROBES_AT_ONCE_MAX, HealthPort, ports_of_service
from raftstore.testing.files import loopback_nodes, write_config
from raftstore.testing.namespace import Namespace
from tests.wireguard.rig import Loop

PORT = 8080
READYZ = b"GET /readyz HTTP/1.1\r\nHost: gateway\r\n\r\n"


class Machine(Loop):
    def __init__(self, host, directory, stack):
        super().__init__(host)
        stack.callback(self.close)
        self.host, self._directory, self._stack = host, directory, stack

    def open(self, node_id="vpn-1", port=PORT, own_port=0):
        nodes = loopback_nodes(["vpn-1", "vpn-2", "witness"])
        nodes["witness"]["role"] = "witness"
        wireguard = {"address": "192.0.2.1", "clients": ["10.8.0.0/24"], "health_port": port}
        config = write_config(self._directory / "cluster.conf", nodes, wireguard=wireguard)
        made = HealthPort(node_id, ports_of_service(config, node_id, own_port))
        self._stack.callback(lambda: self.run(made.close()))
        self.run(made.open())
        return made

    def connect(self, address="127.0.0.1"):
        return self._stack.enter_context(self.host.inside(lambda: socket.create_connection((address, PORT), ARRIVES_S)))

    def ask(self, *pieces, address="127.0.0.1"):
        """Return the status and the body."""
        connection = self.connect(address)
        for piece in pieces:
            connection.sendall(piece)
        with connection.makefile("rb") as answer:
            head, _, body = answer.read().partition(b"\r\n\r\n")
        return int(head.split()[1]), body


@pytest.fixture
def machine(tmp_path):
    if why := why_no_namespaces():
        pytest.skip(why)
    with contextlib.ExitStack() as stack:
        host = Namespace()
        stack.callback(host.kill)
        host.run("ip", "link", "set", "lo", "up")
        yield Machine(host, tmp_path, stack)


def node_with(*results):
    return SimpleNamespace(ready=lambda: [("check", result, "a detail for operators") for result in results])


@pytest.mark.parametrize("address", ["127.0.0.1", "::1"])
def test_it_reports_whether_the_gateway_is_ready_and_nothing_more(machine, address):
    port = machine.open()
    assert machine.ask(READYZ, address=address) == (503, b"not ok\n")
    port.node = node_with(True, False)
    assert machine.ask(b"GET /readyz?verbose HTTP/1.1\r\n\r\n", address=address) == (503, b"not ok\n")
    port.node = node_with(True, True)
    assert machine.ask(READYZ[:7], READYZ[7:], address=address) == (200, b"ok\n")
    assert machine.ask(b"GET /readyz HTTP/1.0\n\n", address=address) == (200, b"ok\n")
    assert machine.ask(READYZ + READYZ, address=address) == (200, b"ok\n")


def test_liveness_does_not_depend_on_readiness(machine):
    livez = b"GET /livez HTTP/1.1\r\n\r\n"
    port = machine.open()
    assert machine.ask(livez) == (200, b"ok\n")  # A restart would not help a node that waits at boot.
    port.node = node_with(False)
    port.node.alive = lambda: [("loop", True, "")]
    assert machine.ask(livez) == (200, b"ok\n")
    port.node.alive = lambda: [("loop", True, ""), ("disk", False, "")]
    assert machine.ask(livez) == (503, b"not ok\n")


@pytest.mark.parametrize(
    ("node_id", "port", "own_port"), [("witness", 0, PORT), ("vpn-1", PORT, PORT), ("vpn-1", PORT, PORT + 1)]
)
def test_any_node_can_have_a_port_and_the_wireguard_one_stays(machine, node_id, port, own_port):
    machine.open(node_id, port, own_port)
    assert machine.ask(READYZ)[0] == 503


def test_it_serves_nothing_else(machine):
    machine.open().node = node_with(True)
    for line in (b"GET /metrics", b"GET /v1/status", b"GET /readyz/../livez", b"POST /readyz", b"\xff\x00"):
        assert machine.ask(line + b" HTTP/1.1\r\n\r\n")[0] == 404
    assert machine.ask(b"GET /readyz HTTP/1.1\r\nX: ".ljust(PROBE_BYTES_MAX, b"x"))[0] == 431


def test_a_caller_that_stays_silent_is_dropped(machine, monkeypatch):
    monkeypatch.setattr(health_port, "PROBE_TIMEOUT_S", 0.05)
    machine.open()
    assert machine.connect().recv(1) == b""


def test_idle_connections_do_not_keep_a_health_check_out(machine, monkeypatch):
    monkeypatch.setattr(health_port, "PROBE_TIMEOUT_S", 10 * ARRIVES_S)
    machine.open().node = node_with(True)
    oldest, *_ = [machine.connect() for _ in range(PROBES_AT_ONCE_MAX)]
    assert machine.ask(READYZ)[0] == 200
    assert oldest.recv(1) == b""


def test_a_port_in_use_is_named_with_its_key(machine):
    other = machine.host.inside(lambda: socket.create_server(("127.0.0.1", PORT)))
    with other, pytest.raises(TransportError, match=rf"port of vpn-1 .*:{PORT}: .* in use .*wireguard\.health_port"):
        machine.open()


def test_there_is_no_port_without_the_key_or_at_a_witness(machine):
    machine.open(port=0)
    machine.open("witness")
    with pytest.raises(ConnectionRefusedError):
        machine.connect()


def test_doctor_distinguishes_a_gateway_from_another_program(machine):
    def checked():
        [check] = machine.host.inside(lambda: list(check_health_port(PORT)))
        return check.verdict, check.detail.split()[-1]

    assert checked() == (Verdict.OK, "free")
    with machine.host.inside(lambda: socket.create_server(("::1", PORT), family=socket.AF_INET6)):
        assert checked()[0] is Verdict.PROBLEM
    machine.open()
    assert checked() == (Verdict.OK, "answers")


def test_head_gets_the_status_of_get_without_a_body(machine):
    machine.open().node = node_with(True)
    assert machine.ask(READYZ.replace(b"GET", b"HEAD")) == (200, b"")
