"""Checks what answers on the other nodes' ports, and on the ports that this machine's nodes need.

A probe does not disturb a node. With the certificate of a node it completes the TLS handshake and disconnects before
the hello, so it never replaces a real connection, and the other side logs nothing. Without one it only connects. It
never binds a port to see whether that is free, because a node might start at that moment.
"""

import contextlib
import socket
import ssl
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from email.utils import parsedate_to_datetime
from http.client import HTTPException, HTTPResponse

from raftstore.config import Address, ClusterConfig, NodeConfig
from raftstore.doctor.certificates import check_certificate
from raftstore.doctor.clock import check_offset
from raftstore.doctor.report import Check, Verdict
from raftstore.errors import TransportError
from raftstore.system import conntrack
from raftstore.transport.sockets import Resolved, in_words
from raftstore.transport.tls import PeerName, TlsFiles, client_context, peer_node_id

NAME = "port"
# What reports a port's fault in `raftstore status`. A running gateway does not probe ports, because on a busy machine a
# probe could time out in the middle of its TLS handshake, which the other node would report as a security event.
OWN_PORT = "the node, which does not run without its ports"
OTHER_PORT = "the nodes' connections and clocks"


@dataclass(frozen=True, slots=True)
class Port:
    """A TCP port of a node. `key` names it in cluster.conf, and `is_own` says whether it is on this machine."""

    node: NodeConfig
    key: str
    address: Address
    resolved: Sequence[Resolved]
    is_own: bool
    must_answer: bool = True  # false for a node that may not have started yet

    def __str__(self) -> str:
        return f"{self.key} of {self.node.id}, {self.address},"


def probing_context(config: ClusterConfig, own: Sequence[NodeConfig]) -> ssl.SSLContext | None:
    """Return a TLS context with the certificate of a local node, or None. A bad one would raise alerts on its peers."""
    for node in own:
        if check_certificate(config, node).verdict is not Verdict.PROBLEM:
            with contextlib.suppress(TransportError):
                return client_context(TlsFiles(config.ca_path, node.cert, node.key))
    return None


def check_port(cluster: str, port: Port, tls: ssl.SSLContext | None, timeout_s: float) -> Iterator[Check]:
    """Check one port within about `timeout_s` seconds. The API of another node also reports its time."""
    try:
        connection = _connect(port.resolved, timeout_s / 2)
    except OSError as problem:
        yield _unanswered(port, problem)
        return
    with connection:
        connection.settimeout(timeout_s / 4)
        if tls is None:
            yield _anonymous(port)
        else:
            yield from _identify(cluster, port, connection, tls)


def _connect(resolved: Sequence[Resolved], timeout_s: float) -> socket.socket:
    """Connect to the first address that accepts. Prefer a refusal as the error: it proves that the machine is up."""
    problems: list[OSError] = []
    for _family, (host, number, *_) in resolved:
        try:
            return socket.create_connection((host, number), timeout_s / len(resolved))
        except OSError as problem:
            problems.append(problem)
    raise max(problems, key=lambda problem: isinstance(problem, ConnectionRefusedError))


def _unanswered(port: Port, problem: OSError) -> Check:
    node_id = port.node.id
    is_refused = isinstance(problem, ConnectionRefusedError)
    if port.is_own and is_refused:
        return Check(NAME, Verdict.OK, f"{port} is free, so {node_id} is not running yet")
    if is_refused and not port.must_answer:
        return Check(NAME, Verdict.OK, f"{port} refuses connections, so {node_id} is not running yet")
    if is_refused:
        remedy = f"Start {node_id}. If it is running, run `raftstore doctor` there, and check for a firewall."
        return Check(NAME, Verdict.WARNING, f"{port} refuses connections", remedy)
    remedy = (
        f"Check that the machine is up and has a route, and let TCP port {port.address.port} through the firewalls."
    )
    if conntrack.is_full():
        remedy = f"The conntrack table of this machine is full, so first {conntrack.RAISE_LIMIT}."
    verdict = Verdict.WARNING if port.key == "api" and not port.is_own else Verdict.PROBLEM  # Nodes do not use it.
    return Check(NAME, verdict, f"{port} cannot be reached: {in_words(problem)}", remedy)


def _anonymous(port: Port) -> Check:
    if not port.is_own:
        return Check(NAME, Verdict.OK, f"{port} accepts connections (its identity was not checked)")
    detail = f"{port} is in use, but without TLS it cannot be confirmed that this is {port.node.id}"
    return Check(NAME, Verdict.UNCHECKED, detail, "Check with `ss -ltnp` as root.")


def _identify(cluster: str, port: Port, connection: socket.socket, tls: ssl.SSLContext) -> Iterator[Check]:
    remedy = f"Stop whatever is using the port (`ss -ltnp` names it), or change {port.key}."
    if not port.is_own:
        remedy = f"Correct {port.key} or DNS, and run `raftstore doctor` on {port.node.id}."
    try:
        secured = tls.wrap_socket(connection)
    except OSError as problem:  # including TimeoutError and SSLError
        detail = f"{port} is open, but no node of this cluster answers: {in_words(problem)}"
        yield Check(NAME, Verdict.PROBLEM, detail, remedy)
        return
    with secured:
        found = peer_node_id(secured)
        ahead_s = _clock_ahead_s(secured, port.address) if port.key == "api" else None
        with contextlib.suppress(OSError):
            secured.unwrap()  # Closing without this would look like a failed handshake.
    if found != PeerName(cluster, port.node.id):
        who = "a program that is not a node" if found is None else f"{found.name} of cluster {found.cluster}"
        yield Check(NAME, Verdict.PROBLEM, f"{port} leads to {who}", remedy)
        return
    yield Check(NAME, Verdict.OK, f"{port} answers")
    if ahead_s is not None and not port.is_own:
        yield check_offset(port.node.id, ahead_s)


def _clock_ahead_s(api: ssl.SSLSocket, address: Address) -> float | None:
    """Return the minimum offset of this API's clock, negative if it is behind, or None if it sends no date."""
    asked_s = time.time()
    try:
        api.sendall(f"GET /livez HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n".encode())
        with HTTPResponse(api) as answer:
            answer.begin()
            reported_s = parsedate_to_datetime(answer.getheader("Date", "")).timestamp()
    except OSError, HTTPException, ValueError:
        return None
    return reported_s - min(max(reported_s, asked_s), time.time())  # It was read between request and response.
