"""Runs the trials of `trials.py` against gateways that use keepalived instead of raftstore.

All gateways have the server's key and the client as a peer. One of them holds the address that the client connects to,
and the next hop for traffic from the inside host to clients. When that gateway dies, keepalived moves both addresses to
another one. No gateway initiates a handshake, so the client must notice on its own.
"""

import contextlib
import os
import signal
import tempfile
import time
from pathlib import Path

from jepsen_like.tunnel.traffic import Traffic, longest_gap_ms
from jepsen_like.tunnel.trials import FLOWING, FaultTrial
from jepsen_like.tunnel.user import User, plug, udp
from raftstore.system.programs import which
from raftstore.testing.child import ChildProcess
from raftstore.testing.devices import make_device
from raftstore.testing.network import CLIENTS, PORT, SERVER_KEY, SHARED, SIDES, GatewayNetwork
from raftstore.testing.waiting import wait_until

FAULTS = ("crash", "off")
INNER = ("10.20.0.99", "fd02::99")  # the inside host's next hop for client traffic

_CONFIGURATION = f"""
vrrp_instance gateways {{
  state BACKUP
  nopreempt
  interface outer
  virtual_router_id 51
  priority %d
  advert_int 1
  virtual_ipaddress {{
    {SHARED[0]}/16 dev outer
    {INNER[0]}/16 dev inner
  }}
  virtual_ipaddress_excluded {{
    {INNER[1]}/64 dev inner
  }}
}}
"""


class KeepalivedHost:
    """A gateway with keepalived."""

    def __init__(
        self, net: GatewayNetwork, number: int, user: User, directory: Path, stack: contextlib.ExitStack
    ) -> None:
        self.name = f"vpn-{number}"
        self._net = net
        self._host = net.gateways[number - 1]
        self._tunnel = make_device(self._host)
        peer = ("peer", user.key, "allowed-ips", ",".join(user.addresses))
        own = ("listen-port", str(PORT), "private-key", "/dev/stdin")
        self._host.run("wg", "set", "wg0", *own, *peer, text=SERVER_KEY)
        routes = "\n".join(f"route add {address} dev wg0" for address in user.addresses)
        self._host.run("ip", "-batch", "-", text=f"link set wg0 mtu 1420 up\n{routes}")
        self._host.set_sysctls({"ipv4/ip_forward": 1, "ipv6/conf/all/forwarding": 1})
        path = directory / f"{self.name}.conf"
        path.write_text(_CONFIGURATION % (100 + number))
        self._speaker = directory / f"{self.name}.pid"  # the pid file of the VRRP process
        pids = ("--pid", f"{path}.pid", "--vrrp_pid", str(self._speaker))
        command = (str(which("keepalived")), "--dont-fork", "--log-console", "--vrrp", "--use-file", str(path), *pids)
        self._keepalived = ChildProcess([*self._host.enter, *command], log=directory / f"{self.name}.log")
        stack.callback(self._kill_keepalived)

    def _kill_keepalived(self) -> None:
        """Kill keepalived and its VRRP child, which gets no chance to notify its peers."""
        if self._keepalived.is_running and self._speaker.exists():
            self._keepalived.pause()
            os.kill(int(self._speaker.read_text()), signal.SIGKILL)
        self._keepalived.kill()

    def has_address(self) -> bool:
        """Return whether clients reach this gateway."""
        try:
            udp(self._host, SHARED[0]).close()
        except OSError:
            return False
        return True

    def break_(self, fault: str) -> None:
        if fault == "crash":
            self._kill_keepalived()
            self._tunnel.remove()
        else:
            for side in SIDES:
                plug(self._net, self._host, side, "down")


def run(fault: str) -> FaultTrial:
    """Break the gateway that serves the client, and wait until another one does. Raises WaitFailed if none does."""
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        net = GatewayNetwork(gateways=3)
        stack.callback(net.close)
        user = stack.enter_context(contextlib.closing(User(net, net.near)))
        for clients, gateway in zip(CLIENTS, INNER, strict=True):
            net.inside.run("ip", "route", "add", clients, "via", gateway)
        hosts = [KeepalivedHost(net, number, user, directory, stack) for number in (1, 2, 3)]
        wait_until(lambda: sum(host.has_address() for host in hosts) == 1, "one host has the virtual IP")
        user.connect(f"{SHARED[0]}:{PORT}")
        traffic = stack.enter_context(contextlib.closing(Traffic(net, user)))
        wait_until(lambda: len(traffic.answers) > FLOWING and bool(traffic.tcp_answers), "the traffic flows")
        [broken] = [host for host in hosts if host.has_address()]
        start_s = time.monotonic()
        previous = traffic.served[user.addresses[0]].gateway
        broken.break_(fault)
        wait_until(lambda: traffic.served[user.addresses[0]].gateway != previous, "another host serves the client")
        middle_s = time.monotonic()
        enough = len(traffic.answers) + FLOWING
        wait_until(
            lambda: len(traffic.answers) > enough and traffic.tcp_answers[-1:] > [middle_s], "the traffic flows again"
        )
        end_s = time.monotonic()
        successor = next(host.name for host in hosts if host is not broken and host.has_address())
        return FaultTrial(
            fault=f"{fault} (keepalived)",
            gateway=broken.name,
            successor=successor,
            silent_ms=longest_gap_ms(traffic.answers, start_s, end_s),
            tcp_silent_ms=longest_gap_ms(traffic.tcp_answers, start_s, end_s),
            later_ms=None,
            broken=traffic.broken,
            last_ms=None,
            problems=(),
        )
