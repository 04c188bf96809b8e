"""Three real gateways, and a restricted client that never stops trying a forbidden port."""

import contextlib
import threading

import pytest

from jepsen_like.tunnel.user import received, udp, why_no_laboratory
from tests.wireguard.example_network import CLIENT, SERVERS, VIRTUAL_IP
from tests.wireguard.rig import sh
from tests.wireguard.running_network import RunningNetwork

pytestmark = [pytest.mark.real_clock, pytest.mark.timeout(400)]

NAME = "contractor"
ALLOWED_PORT, FORBIDDEN_PORT = 4443, 4022
SEND_EVERY_S = 0.005
KEYS = {"address": VIRTUAL_IP, "outer": "eth0", "inner": "eth0", "clients": ["10.8.0.0/24", "fd00:8::/64"]}


class Contractor:
    """Sends to both ports by both IP versions, so that a gateway's first packet is likely a forbidden one."""

    def __init__(self, stack, net):
        self._net = net
        self._senders = [stack.enter_context(udp(net.client, address)) for address in CLIENT]
        self._allowed, self._forbidden = (
            [stack.enter_context(udp(net.router, server, port)) for server in SERVERS.values()]
            for port in (ALLOWED_PORT, FORBIDDEN_PORT)
        )
        self._round = 0
        self._has_ended = threading.Event()
        thread = threading.Thread(target=self._send)
        thread.start()
        stack.callback(thread.join)
        stack.callback(self._has_ended.set)

    def _send(self):
        while not self._has_ended.wait(SEND_EVERY_S):
            self._round += 1
            for sender, receiver in zip(self._senders * 2, self._forbidden + self._allowed, strict=True):
                with contextlib.suppress(OSError):
                    sender.sendto(self._round.to_bytes(4), receiver.getsockname())

    def wait_until_served(self):
        since = self._round
        for receiver in self._allowed:
            self._net.wait(lambda r=receiver: any(int.from_bytes(said) > since for said, _ in received(r)))

    def has_trespassed(self):
        """Return for each IP version whether a forbidden packet has arrived since the last call."""
        return [bool(received(receiver)) for receiver in self._forbidden]


def run(net, *words):
    result = net.wait(lambda: (done := net.command(*words)).exit_code != 3 and done)
    assert result.exit_code == 0, result.output


def gateway_of(net, *, other_than=None):
    def serves(name):
        return name != other_than and net.status_of(name).get("clients", {}).get(NAME, {}).get("last_handshake")

    return net.wait(lambda: next(filter(serves, net.machines), None))


@pytest.mark.parametrize("mode", ["floating", "shared", "balanced"])
def test_no_move_lifts_a_restriction(tmp_path, mode):
    if why := why_no_laboratory():
        pytest.skip(why)
    with contextlib.ExitStack() as stack:
        net = RunningNetwork(stack, tmp_path, 3)
        net.start(**KEYS, mode=mode, masquerade=True)

        def steer_away_from(name):
            if mode == "balanced":
                other = next(each for each in net.machines if each != name)
                sh(net.router, f"ip route replace {VIRTUAL_IP} via 10.0.0.{other[-1]}")

        def check(*, left=None):
            steer_away_from(left)
            found = gateway_of(net, other_than=left)
            contractor.wait_until_served()
            assert contractor.has_trespassed() == [False, False]
            return found

        def wait_for_all():
            net.wait(lambda: all(net.status_of(name).get("ready") for name in net.machines))

        allow = f"{SERVERS[4]}:{ALLOWED_PORT}/udp,[{SERVERS[6]}]:{ALLOWED_PORT}/udp"
        wait_for_all()
        run(net, "wireguard", "add", NAME, "--public-key", net.key, "--address", ",".join(CLIENT), "--allow", allow)
        net.connect()
        contractor = Contractor(stack, net)
        drained = check()

        steer_away_from(drained)
        run(net, "drain", "--node", drained)
        killed = check(left=drained)
        run(net, "undrain", "--node", drained)

        net.nodes.kill(killed)
        cut_off = check(left=killed)
        net.nodes.start(killed)
        wait_for_all()

        net.power(net.machines[cut_off], is_on=False)
        check(left=cut_off)
        net.power(net.machines[cut_off], is_on=True)
        wait_for_all()

        net.restart(check())
        wait_for_all()
        check()

        saved = {gateway: gateway.sh("nft list ruleset") for gateway in net.gateways}
        for gateway in net.gateways:
            gateway.sh("nft flush ruleset")
        check()

        for gateway, ruleset in saved.items():
            gateway.host.run("nft", "-f", "-", text=f"flush ruleset\n{ruleset}")
        check()

        run(net, "wireguard", "set", NAME, "--unrestricted")
        net.wait(lambda: all(contractor.has_trespassed()))
