"""Tests a gateway as one of its clients, from any machine. It needs neither root privileges nor the cluster's files."""

import contextlib
import os
import select
import socket
import time
from base64 import b64decode
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

from raftstore.config import Address
from raftstore.errors import ConfigError
from raftstore.manage.errors import ProcedureError
from raftstore.system.polling import Polling
from raftstore.wireguard.probe import packets
from raftstore.wireguard.probe.protocol import CookieReceived, Established, Event, Initiator, PacketReceived
from raftstore.wireguard.resolver import BackgroundResolver
from raftstore.wireguard.server_files.of_client import ClientFile

# A step of `wireguard probe` fails after this many attempts. With 5 % packet loss in each direction, that happens less
# than once in a million runs.
PROBE_TRIES = 8
PROBE_TIMEOUT_S = 10.0  # The default time over which `wireguard probe` spreads the tries of a step.
PROBE_TIMEOUT_MAX_S = 60  # The longest --timeout of `wireguard probe`, so that no session expires during the pings.
PROBE_PINGS_MAX = 64  # The most addresses that one `wireguard probe` pings.

_TRIES_IN_ONE_SESSION = 2  # After this many unanswered pings, the probe initiates a new handshake.
_TOKEN_BYTES = 16
_DATAGRAM_BYTES_MAX = 2_048  # No answer to a probe is longer. A longer one is truncated and ignored.
_LOOKUP_POLL_S = 0.005  # How often the probe polls the DNS lookup of the endpoint.

StepName = Literal["handshake", "tunnel", "forwarding"]


class ProbeStep(NamedTuple):
    """The outcome of the handshake, or of the pings to one address."""

    step: StepName
    target: str
    result: Literal["passed", "failed", "skipped"]
    tries: int = 0
    rtt_ms: float | None = None
    problem: str | None = None


class ProbeReport(NamedTuple):
    """The outcome of a probe. The first step is the handshake. If that fails, the others are skipped."""

    steps: list[ProbeStep]
    under_load: bool = False  # The gateway has asked for a cookie, as it does in a flood of handshakes.


@dataclass(frozen=True)
class _Ping:
    step: StepName
    source: packets.Address
    target: packets.Address


def probe_gateway(
    client: ClientFile,
    *,
    endpoint: Address | None = None,
    tunnel: Sequence[packets.Address] = (),
    inside: Sequence[packets.Address] = (),
    timeout_s: float = PROBE_TIMEOUT_S,
) -> ProbeReport:
    """Perform a handshake as this client. Then ping the gateway's addresses in the `tunnel`, and the `inside` hosts.

    A gateway keeps one session for each key, so this interrupts whoever else uses the client's file.

    The lookup of the endpoint, the handshake and all pings together may each take `timeout_s`. Failures of the network
    or the gateway are in the report. Raises ConfigError if the file is unsuitable for the probe.
    """
    endpoint = endpoint or client.endpoint
    if endpoint is None:
        raise ConfigError(f"{client.source}: [Peer] has no Endpoint. Write it there, or add --endpoint HOST:PORT.")
    pings = [_plan_ping(client, "tunnel", target) for target in dict.fromkeys(tunnel)]
    pings += [_plan_ping(client, "forwarding", target) for target in dict.fromkeys(inside)]
    if len(pings) > PROBE_PINGS_MAX:
        raise ConfigError(f"one probe pings at most {PROBE_PINGS_MAX} addresses, and you gave {len(pings)}.")
    initiator = _initiator_of(client)
    skipped = [ProbeStep(ping.step, str(ping.target), "skipped") for ping in pings]
    try:
        endpoint = _looked_up(endpoint, timeout_s)
        udp = _connect(endpoint)
    except ProcedureError as problem:
        return ProbeReport([ProbeStep("handshake", str(endpoint), "failed", problem=str(problem)), *skipped])
    with udp:
        probe = _ClientProbe(udp, initiator, timeout_s / PROBE_TRIES)
        handshake = probe.handshake(endpoint)
        others = probe.ping(pings) if handshake.result == "passed" else skipped
    return ProbeReport([handshake, *others], probe.under_load)


def _plan_ping(client: ClientFile, step: StepName, target: packets.Address) -> _Ping:
    """Refuse a ping that a WireGuard program with this file would not send through the tunnel."""
    own = [address.ip for address in client.addresses if address.version == target.version]
    if not own:
        raise ConfigError(f"{client.source}: Address has no IPv{target.version} address from which to ping {target}.")
    if target in own:
        raise ConfigError(f"{client.source}: {target} is the client's own address. Ping another one.")
    if not any(target in network for network in client.allowed_ips):
        advice = "Ping another address, or add this one there."
        raise ConfigError(f"{client.source}: {target} is not in AllowedIPs, so the client does not reach it. {advice}")
    return _Ping(step, own[0], target)


def _initiator_of(client: ClientFile) -> Initiator:
    preshared_key = b64decode(client.preshared_key) if client.preshared_key else None
    try:
        return Initiator(b64decode(client.private_key), b64decode(client.gateway_key), preshared_key)
    except ValueError as problem:
        raise ConfigError(f"{client.source}: PublicKey: {problem}. Copy the key again.") from None


def _looked_up(endpoint: Address, timeout_s: float) -> Address:
    """Return the endpoint with the first address of its host, which is the one that `wg` takes."""
    names = BackgroundResolver()
    polling = Polling(timeout_s, _LOOKUP_POLL_S)
    while not (addresses := names.addresses(endpoint)):
        if problem := names.problem(endpoint):
            raise ProcedureError(f"The lookup of {endpoint.host} failed: {problem}.")
        if not polling.pause_blocking():
            raise ProcedureError(f"The lookup of {endpoint.host} timed out.")
    return Address(str(addresses[0]), endpoint.port)


def _connect(endpoint: Address) -> socket.socket:
    """Return a socket that receives only from this endpoint, as a client behind NAT does."""
    with contextlib.ExitStack() as on_failure:
        try:
            family, kind, _, _, place = socket.getaddrinfo(*endpoint, type=socket.SOCK_DGRAM)[0]
            udp = on_failure.enter_context(socket.socket(family, kind))
            udp.connect(place)
        except OSError as problem:
            raise ProcedureError(f"This machine cannot send there: {problem.strerror}.") from None
        udp.setblocking(False)
        on_failure.pop_all()
    return udp


class _PingReplies:
    """The replies to a set of pings. A late reply to an earlier attempt counts too."""

    def __init__(self, pings: Sequence[_Ping]) -> None:
        self._pings = pings
        self._sent: dict[bytes, tuple[_Ping, int, float]] = {}  # by token: the ping, its try, and when it was sent
        self._passed: dict[_Ping, ProbeStep] = {}
        self._errors: dict[_Ping, packets.IcmpError] = {}

    def missing(self) -> list[_Ping]:
        return [ping for ping in self._pings if ping not in self._passed]

    def new_request(self, ping: _Ping, tries: int) -> bytes:
        token = os.urandom(_TOKEN_BYTES)
        self._sent[token] = ping, tries, time.monotonic()
        return packets.echo_request(ping.source, ping.target, token)

    def take(self, packet: bytes) -> None:
        if (reply := packets.read_echo_reply(packet)) and reply.token in self._sent:
            ping, tries, sent_s = self._sent[reply.token]
            self._passed.setdefault(ping, ProbeStep(ping.step, str(ping.target), "passed", tries, _ms_since(sent_s)))
        elif error := packets.read_icmp_error(packet):
            self._errors |= {ping: error for ping in self._pings if ping.target == error.target}

    def steps(self) -> list[ProbeStep]:
        return [self._passed.get(ping) or _unanswered(ping, self._errors.get(ping)) for ping in self._pings]


class _ClientProbe:
    """The exchange with one endpoint. Each of `PROBE_TRIES` tries waits `try_s` for its answer."""

    def __init__(self, udp: socket.socket, initiator: Initiator, try_s: float) -> None:
        self.under_load = False
        self._udp = udp
        self._initiator = initiator
        self._try_s = try_s
        self._try_ends_s = 0.0
        self._socket_error: str | None = None

    def handshake(self, endpoint: Address) -> ProbeStep:
        for tries in self._tries():
            if (rtt_ms := self._try_handshake()) is not None:
                return ProbeStep("handshake", str(endpoint), "passed", tries, rtt_ms)
        return ProbeStep("handshake", str(endpoint), "failed", PROBE_TRIES, problem=self._why_no_handshake())

    def ping(self, pings: Sequence[_Ping]) -> list[ProbeStep]:
        """Ping all targets concurrently.

        The session ends if the client moves to another gateway, and in the mode `balanced` the probe itself can cause
        that. An `Initiator` does not answer the new gateway's initiations, so it starts a new session itself.
        """
        answers = _PingReplies(pings)
        for tries in self._tries():
            if not answers.missing():
                break
            is_session_suspect = tries > 1 and (tries - 1) % _TRIES_IN_ONE_SESSION == 0
            if is_session_suspect or not self._initiator.is_established:
                self._try_handshake()
            if self._initiator.is_established:
                self._try_pings(answers, tries)
        if pings and self._initiator.is_established:
            self._send_keepalive()  # Otherwise the gateway sends initiations for 90 s, because its packets seem lost.
        return answers.steps()

    def _tries(self) -> Iterator[int]:
        """Yield the number of each attempt, and set its deadline."""
        for number in range(1, PROBE_TRIES + 1):
            self._try_ends_s = time.monotonic() + self._try_s
            yield number

    def _try_handshake(self) -> float | None:
        """Return the round-trip time in milliseconds, or None without a response."""
        sent_s = self._send_initiation()
        has_repeated = False
        for event in self._events():
            if isinstance(event, Established):
                rtt_ms = _ms_since(sent_s)
                self._send_keepalive()  # Only this completes the handshake at the gateway.
                return rtt_ms
            if isinstance(event, CookieReceived) and not has_repeated:
                self.under_load = has_repeated = True
                sent_s = self._send_initiation()
        return None

    def _try_pings(self, answers: _PingReplies, tries: int) -> None:
        for ping in answers.missing():
            self._send(self._initiator.seal(answers.new_request(ping, tries)))
        for event in self._events():
            if isinstance(event, PacketReceived):
                answers.take(event.packet)
            if not answers.missing():
                return

    def _why_no_handshake(self) -> str:
        if self._initiator.has_other_preshared_key:
            return "The gateway recognizes this client, but has a different preshared key. Compare PresharedKey."
        if self.under_load:
            return "The gateway is under load and sends cookies, but no response. It may not recognize this client."
        if self._socket_error:
            return f"No answer: {self._socket_error}. Check the endpoint, and the firewalls along the path."
        return (
            "No answer. Either no gateway serves at this endpoint, or a firewall drops the packets, or the client is "
            "unknown or disabled, or PublicKey is not the gateways' key."
        )

    def _send_initiation(self) -> float:
        """Initiate a handshake, and return when it was sent."""
        initiation = self._initiator.initiation(time.time_ns())
        sent_s = time.monotonic()
        self._send(initiation)
        return sent_s

    def _send_keepalive(self) -> None:
        self._send(self._initiator.seal(b""))

    def _send(self, datagram: bytes) -> None:
        """Send a datagram. An error counts as a lost packet, because the next try may succeed."""
        try:
            self._udp.send(datagram)
        except OSError as problem:
            self._socket_error = problem.strerror

    def _events(self) -> Iterator[Event]:
        """Yield what arrives until the current attempt times out."""
        poll = select.poll()
        poll.register(self._udp, select.POLLIN)
        while (rest_s := self._try_ends_s - time.monotonic()) > 0 and poll.poll(1_000 * rest_s):
            try:
                datagram = self._udp.recv(_DATAGRAM_BYTES_MAX)
            except BlockingIOError:  # The datagram had a wrong checksum.
                continue
            except OSError as problem:  # An ICMP error arrived.
                self._socket_error = problem.strerror
                continue
            if event := self._initiator.receive(datagram, time.time_ns()):
                yield event


def _unanswered(ping: _Ping, error: packets.IcmpError | None) -> ProbeStep:
    if error:
        problem = f"{error.source} reports: {error.reason}."
    elif ping.step == "tunnel":
        problem = "No answer. Check that this address is in `tunnel_addresses`, and the gateway's firewall."
    else:
        problem = "No answer. Check the gateway's firewall, the return path, and that this host answers pings."
    return ProbeStep(ping.step, str(ping.target), "failed", PROBE_TRIES, problem=problem)


def _ms_since(moment_s: float) -> float:
    return round(1_000 * (time.monotonic() - moment_s), 2)
