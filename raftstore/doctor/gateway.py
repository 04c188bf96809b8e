"""Checks the network of a gateway. A gateway uses the same findings to decide whether to start or to warn."""

import socket
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from functools import partial
from http.client import HTTPConnection, HTTPException

from raftstore.config import WireguardTable
from raftstore.config.tables import BALANCED
from raftstore.doctor import kernel, rights
from raftstore.doctor.jobs import Job
from raftstore.doctor.old_server import OldServer
from raftstore.doctor.report import AS_ROOT, Check, Verdict
from raftstore.doctor.tcp_ports import OWN_PORT
from raftstore.errors import ConfigError
from raftstore.gate import BpfDeniedError, find_obstacle
from raftstore.gate.order import describe, programs_before
from raftstore.node.health_port import BODIES
from raftstore.system.programs import which
from raftstore.transport.key_modes import advice_on_mode
from raftstore.wireguard.clients.keys import read_key
from raftstore.wireguard.kernel import inspection
from raftstore.wireguard.kernel.address_conflicts import check_address_conflicts
from raftstore.wireguard.kernel.inspection import Finding, Impact, is_port_in_use
from raftstore.wireguard.kernel.state import links as links_now

VERDICTS = {
    Impact.REFUSES: Verdict.PROBLEM,
    Impact.WAITS: Verdict.PROBLEM,
    Impact.UNHEALTHY: Verdict.PROBLEM,
    Impact.WARNS: Verdict.WARNING,
    Impact.NOTE: Verdict.WARNING,
}

ANSWER_TIMEOUT_S = 2.0
_BODY_BYTES_MAX = 64


def wireguard_jobs(
    settings: WireguardTable,
    node_id: str,
    *,
    has_gate: bool,
    old: OldServer | None = None,
    has_announce_program: bool = False,
) -> Iterator[Job]:
    """Return the checks of a WireGuard gateway. With `old` they check the machine as it will be without that server.

    An announce program means a routed network, in which a router answers all ARP and the program may move the routes.
    """
    read_links = old.links_afterwards if old else links_now

    def inspect(name: str, find: Callable[[WireguardTable], list[Finding]], ok_detail: str, shown_by: str = "") -> Job:
        return Job(name, lambda: _checks(name, find(settings), ok_detail), shown_by, notified=True)

    programs = ["ip", "wg", "tc", *(["ping"] if settings.health_address else [])]
    programs += ["nft"] if settings.masquerade else []
    yield Job("programs", partial(kernel.check_programs, programs))
    if "nft" not in programs:
        yield Job("programs", kernel.check_fallback)
    yield Job("rights", partial(rights.check_capabilities, rights.of_wireguard(settings, has_gate=has_gate)))
    yield Job("rights", partial(rights.check_sysctls, settings))
    yield Job("kernel", kernel.check_wireguard)
    if has_gate:
        yield from _gate_jobs()
        check_filters = partial(inspection.check_filters, read_links=read_links)
        yield inspect("eBPF", check_filters, "no tc filter is in the way of the gate")
        yield _order_job(node_id, (settings.device, settings.outer, settings.inner))
    if settings.mode == BALANCED:
        can_see = "the gateway can see which clients the network sends to it"
        yield inspect("eBPF", inspection.check_senders, can_see, shown_by="the gateway's own listener")
    yield Job("key", partial(_check_key, settings.key))
    links = " and ".join(dict.fromkeys((settings.outer, settings.inner)))
    check_links = partial(inspection.check_links, read_links=read_links, has_announce_program=has_announce_program)
    yield inspect("devices", check_links, f"there is a link on {links}", shown_by="the gateway's link check")
    if settings.mode != BALANCED and settings.address and not has_announce_program:
        is_free = f"no other machine on {settings.outer} answers for the virtual IP"
        yield inspect(
            "address", check_address_conflicts, is_free, shown_by="the gateway that answers for the virtual IP"
        )
    check_device = partial(inspection.check_device, node_id=node_id, read_links=read_links)
    yield inspect("devices", check_device, f"no other program uses the name {settings.device}")
    check_port = old.check_port if old else partial(inspection.check_port, node_id=node_id)
    yield inspect("port", check_port, f"no other program uses UDP port {settings.port}")
    if settings.health_port:
        yield Job("port", partial(check_health_port, settings.health_port), shown_by=OWN_PORT)
    check_firewall = partial(_check_firewall, settings, old.check_firewall if old else inspection.check_firewall)
    yield Job("firewall", check_firewall, shown_by="the gateway's firewall check")
    if not (old and old.ends_forwarding):
        yield inspect("firewall", inspection.check_forwarding, "the gateway does not route between outer and inner")
    if settings.address:
        yield inspect("routes", inspection.check_routes, f"handshake initiations can leave from {settings.address}")
    if not settings.masquerade and not has_announce_program:
        in_network = f"the clients' ranges are in the network of {settings.inner}"
        yield inspect("routes", inspection.check_client_ranges, in_network, shown_by="the gateway's return path check")


def hook_jobs(node_ids: Sequence[str], devices: Sequence[str]) -> Iterator[Job]:
    """Return the checks of a gateway with `--hook`, whose gate is on these devices."""
    yield Job("programs", partial(kernel.check_programs, ["ip", "tc"]))
    yield Job("rights", partial(rights.check_capabilities, rights.OF_GATE))
    yield from _gate_jobs()
    for device in dict.fromkeys(devices):
        yield Job("devices", partial(_check_gated_device, device))
    for node_id in node_ids:
        yield _order_job(node_id, devices)


def _gate_jobs() -> Iterator[Job]:
    yield Job("eBPF", kernel.check_ebpf)
    yield Job("eBPF", kernel.check_pinning, shown_by="the gateway's start")


def _order_job(node_id: str, devices: Sequence[str]) -> Job:
    return Job("eBPF", partial(check_order, node_id, devices), shown_by="the gateway's gate check")


def check_order(node_id: str, devices: Sequence[str]) -> list[Check]:
    """Check that no other program runs before the node's gate. It is only a warning, because a start fixes it."""
    if which("tc") is None:
        return []  # The check of the programs reports that.
    places = [(device, direction) for device in dict.fromkeys(devices) for direction in ("ingress", "egress")]
    try:
        found = [(programs_before(kernel.BPFFS, node_id, *place), *place) for place in places]
    except BpfDeniedError, PermissionError:
        return [Check("eBPF", Verdict.UNCHECKED, "this process cannot list the tcx programs", AS_ROOT)]
    remedy = (
        "It can let packets pass the closed gate. A running node puts its gate first again, so start the node. If this "
        "persists, make the other program attach last; `bpftool net` names it."
    )
    checks = [Check("eBPF", Verdict.WARNING, describe(before, *place), remedy) for before, *place in found if before]
    return checks or [Check("eBPF", Verdict.OK, "no other program runs before the gate")]


def check_health_port(port: int) -> Iterator[Check]:
    """Check the port on this machine. It is never bound, because the gateway might start at that moment."""
    if not is_port_in_use("tcp", port):
        yield Check("port", Verdict.OK, f"the health port {port} is free")
    elif _is_gateway(port):
        yield Check("port", Verdict.OK, f"the health port {port} answers")
    else:
        remedy = (
            "Stop whatever is using the port (`ss -ltnp` names it), or change wireguard.health_port on all gateways."
        )
        yield Check("port", Verdict.PROBLEM, f"another program uses the health port {port}", remedy)


def _is_gateway(port: int) -> bool:
    try:
        with closing(HTTPConnection("127.0.0.1", port, timeout=ANSWER_TIMEOUT_S)) as connection:
            connection.request("GET", "/readyz")
            with connection.getresponse() as answer:
                return (answer.status, answer.read(_BODY_BYTES_MAX).decode(errors="replace")) in BODIES.items()
    except OSError, HTTPException:
        return False


def _check_firewall(settings: WireguardTable, find: Callable[[WireguardTable], list[Finding]]) -> list[Check]:
    if which("nft") is None and which("iptables-save") is None:
        detail = "neither nft nor iptables is installed, so the kernel's rules cannot be read"
        return [Check("firewall", Verdict.UNCHECKED, detail, "If this machine has rules, run `apt install nftables`.")]
    verdicts = VERDICTS | {Impact.NOTE: Verdict.UNCHECKED}  # Here a note says that the rules cannot be read.
    return _checks("firewall", find(settings), "no rule was found that drops the clients' packets", verdicts)


def _checks(
    name: str, findings: list[Finding], ok_detail: str, verdicts: Mapping[Impact, Verdict] = VERDICTS
) -> list[Check]:
    checks = [Check(name, verdicts[found.severity], found.problem, _sentence(found.remedy)) for found in findings]
    return checks or [Check(name, Verdict.OK, ok_detail)]


def _sentence(remedy: str) -> str:
    return f"{remedy[:1].upper()}{remedy[1:]}."


def _check_key(path: str) -> Iterator[Check]:
    remedy = "Copy it from another gateway, because they all use the same key."
    try:
        read_key(path)
    except PermissionError:
        yield Check("key", Verdict.UNCHECKED, f"this user cannot read {path}", AS_ROOT)
    except OSError as problem:
        yield Check("key", Verdict.PROBLEM, f"{path}: {problem.strerror}", remedy)
    except ConfigError:
        yield Check("key", Verdict.PROBLEM, f"{path} does not contain a WireGuard key", remedy)
    else:
        if advice := advice_on_mode(path):
            yield Check("key", Verdict.WARNING, f"other users can read {path}", advice)
        else:
            yield Check("key", Verdict.OK, f"{path} contains a WireGuard key")


def _check_gated_device(device: str) -> Iterator[Check]:
    if device not in (name for _, name in socket.if_nameindex()):
        remedy = "Create it before the VPN starts, or correct --gate."
        yield Check("devices", Verdict.PROBLEM, f"there is no network device {device}", remedy)
    elif obstacle := find_obstacle(device, ("ingress", "egress")):
        problem, remedy = obstacle
        yield Check("devices", Verdict.PROBLEM, problem, _sentence(remedy))
    else:
        yield Check("devices", Verdict.OK, f"{device} has room for the gate")
