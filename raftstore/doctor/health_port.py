"""Checks that the port of `wireguard.health_port` is free, or that a gateway answers there."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection, HTTPException

from raftstore.doctor.report import Check, Verdict
from raftstore.store.admin.health_port import BODIES
from raftstore.wireguard.kernel.inspection import is_port_in_use

ANSWER_TIMEOUT_S = 2.0
_BODY_BYTES_MAX = 64


def check_health_port(port: int) -> Iterator[Check]:
    """Check the port on this machine. It is never bound, because the gateway might start at that moment."""
    if not is_port_in_use("tcp", port):
        yield Check("port", Verdict.OK, f"the health port {port} is free")
    elif _is_gateway(port):
        yield Check("port", Verdict.OK, f"the health port {port} answers")
    else:
        remedy = "Stop what uses the port (`ss -ltnp` names it), or change wireguard.health_port on all gateways."
        yield Check("port", Verdict.PROBLEM, f"another program uses the health port {port}", remedy)


def _is_gateway(port: int) -> bool:
    try:
        with closing(HTTPConnection("127.0.0.1", port, timeout=ANSWER_TIMEOUT_S)) as connection:
            connection.request("GET", "/readyz")
            with connection.getresponse() as answer:
                return (answer.status, answer.read(_BODY_BYTES_MAX).decode(errors="replace")) in BODIES.items()
    except (OSError, HTTPException):
        return False
