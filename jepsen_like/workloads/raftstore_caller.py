"""Sends operations to a node's HTTP API, and determines from the response whether they happened.

The outcome is "ok" if the operation happened, "fail" if it definitely did not, and "info" if that is unknown.
"""

from collections.abc import Callable
from typing import Any

from jepsen_like.workloads.base import Completion, Invocation
from raftstore.client import Client, NoAnswer, RequestFailed, Unreachable
from raftstore.errors import InvalidArgument, OutcomeUnknown, Rejected, Unavailable
from raftstore.types import Binding, Session

CALL_TIMEOUT_S = 3.0  # the node's own deadline is shorter
READS = {"get": "linearizable", "get-local": "local"}


class RaftstoreCaller:
    """The caller of one worker. `endpoint` returns the address of a node's API."""

    def __init__(self, endpoint: Callable[[str], str]) -> None:
        self._endpoint = endpoint
        self._clients: dict[str, Client] = {}

    async def call(self, node: str, op: Invocation) -> Completion:
        if node not in self._clients:
            self._clients[node] = Client(self._endpoint(node), timeout_s=CALL_TIMEOUT_S)
        client = self._clients[node]
        try:
            if op.f in READS:
                session = await client.get(op.key, consistency=READS[op.f])
            else:
                session = (await client.op(op.f, op.key, **arguments(op))).session
            return Completion("ok", shown(session))
        except Rejected as refusal:
            value = {"reason": str(refusal.reason), "session": shown(refusal.session)}
            return Completion("fail", value, str(refusal.reason))
        except Unavailable as refusal:
            return Completion("fail", {"reason": str(refusal.reason), "session": None}, str(refusal.reason))
        except OutcomeUnknown as unknown:
            return Completion("info", None, str(unknown.reason), {"op_id": str(unknown.op_id)})
        except Unreachable as problem:
            return Completion("fail", {"reason": "UNREACHABLE", "session": None}, problem.detail)
        except NoAnswer as problem:
            kind = "info" if problem.may_have_happened else "fail"
            return Completion(kind, {"reason": "NO_ANSWER", "session": None}, problem.detail)
        except InvalidArgument as problem:
            return Completion("fail", {"reason": "INVALID", "session": None}, str(problem))
        except RequestFailed as problem:
            return Completion("info", {"reason": "FAILED", "session": None}, str(problem))

    async def close(self) -> None:
        for client in self._clients.values():
            await client.close()


def arguments(op: Invocation) -> dict[str, Any]:
    """Return the arguments of an operation in the API's format."""
    given = dict(op.args)
    transport_id = given.pop("binding", None)
    if transport_id is not None:
        given["binding"] = Binding(transport_id, "udp", "198.51.100.7:4500")
    if not given.get("operator"):
        given.pop("operator", None)
    return given


def shown(session: Session | None) -> dict[str, Any] | None:
    """Return a session in history format."""
    if session is None:
        return None
    binding = None if session.binding is None else session.binding.transport_id
    return {**session.as_dict(), "binding": binding}
