"""Checks the machine of a running plain WireGuard server, as it will be when a gateway replaces the server.

By then the server has stopped, and the virtual IP has been removed from its interface. A fault that appeared only at
that point would leave the clients disconnected while the operator looks for it.
"""

import re
from collections.abc import Iterable
from dataclasses import replace

from raftstore.config import WireguardTable
from raftstore.system.firewall.listing import list_firewall
from raftstore.system.programs import run
from raftstore.wireguard.clients.keys import public_key, read_key
from raftstore.wireguard.kernel import inspection
from raftstore.wireguard.kernel import state as kernel
from raftstore.wireguard.kernel.findings import Finding, Impact
from raftstore.wireguard.kernel.firewall.checks import findings_of, unread_findings
from raftstore.wireguard.kernel.firewall.forecast import Forecast
from raftstore.wireguard.server_files.hiding import shown
from raftstore.wireguard.server_files.model import Command, Server

_ENDS_FORWARDING = re.compile(r"forward(ing)? ?= ?0|\becho 0 ?>.*forward")


class OldServer:
    """A server that runs on this machine. The methods block, and raise CommandError if a privilege is missing."""

    def __init__(self, server: Server, settings: WireguardTable, node_id: str) -> None:
        self._server = server
        self._settings = settings
        self._node_id = node_id

    @property
    def ends_forwarding(self) -> bool:
        """Whether it disables the machine's forwarding when it stops."""
        return any(_ENDS_FORWARDING.search(command.text) for command in self._server.stop_commands)

    def links_afterwards(self) -> dict[str, kernel.Link]:
        """Return the network devices without the server's, and without the virtual IP."""
        device = self._device()
        return {
            name: link._replace(addresses=tuple(a for a in link.addresses if str(a.ip) != self._settings.address))
            for name, link in kernel.links().items()
            if name != device
        }

    def check_port(self, settings: WireguardTable) -> list[Finding]:
        """Check whether the UDP port will be free. A server in a container has no device here to identify it."""
        port = settings.port
        device = self._device()
        if device is not None and inspection.listen_port(device) == port:
            return []
        found = inspection.check_port(settings, self._node_id)
        if found and device is None and self._server.port in (None, port):
            problem = f"UDP port {port} is in use, but no device here has the server's key"
            return [Finding(Impact.NOTE, problem, "make sure with `ss -ulpn` that it is the server's container")]
        return found

    def check_firewall(self, settings: WireguardTable) -> list[Finding]:
        """Check the firewall without the server's rules. Traffic that only they allow counts as a serious fault."""
        device = self._device() or settings.device
        exits = [name for name in inspection.exits(settings) if name != device]
        at_start = _by_text(self._server.commands, device)
        at_stop = _by_text(self._server.stop_commands, device)
        tables, unread = list_firewall().parse()
        forecast = Forecast(tables, at_start, at_stop)
        known = {finding.problem for finding in findings_of(tables, replace(settings, device=device), exits)}
        found = findings_of(forecast.tables, settings, exits)
        return [
            *(finding if finding.problem in known else self._after_the_stop(finding) for finding in found),
            *(self._unforeseen((at_start | at_stop)[text]) for text in dict.fromkeys(forecast.unforeseen)),
            *unread_findings(unread),
        ]

    def _after_the_stop(self, finding: Finding) -> Finding:
        problem = f"without the server of {self._server.source}, {finding.problem}"
        remedy = finding.remedy
        if "`ufw " in remedy:  # ufw does not add a duplicate rule.
            remedy = f"remove `ufw delete` and `ufw route delete` from that file, and {remedy}"
        return Finding(Impact.UNHEALTHY, problem, remedy)

    def _unforeseen(self, command: Command) -> Finding:
        place = f"{self._server.source}: line {command.line}"
        problem = f"{place}: cannot determine what `{shown(command.text)}` does to the firewall"
        remedy = 'make sure that the rules under "Firewalls" in the manual do not depend on that line'
        return Finding(Impact.NOTE, problem, remedy)

    def _device(self) -> str | None:
        """Return the device that has the server's key, regardless of its name."""
        key = public_key(self._server.private_key or read_key(self._settings.key))
        devices = (line.split() for line in run("wg", "show", "all", "public-key").splitlines())
        return next((words[0] for words in devices if key in words), None)


def _by_text(commands: Iterable[Command], device: str) -> dict[str, Command]:
    """Return the commands by what `wg-quick` would run."""
    return {command.text.replace("%i", device): command for command in commands}
