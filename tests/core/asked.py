"""Shorthand for a node's requests, such as `requests.renew("s", 1, None, timeout_ms)`."""

from collections.abc import Callable
from typing import Any

from raftstore.core.proposals import Request, Requests
from raftstore.protocol import ops


class Asked:
    """Has a method for each operation. It takes the operation's fields in order, and then the timeout.

    A flag at the end of the fields may be left out.
    """

    def __init__(self, requests: Requests) -> None:
        self.make = requests.make
        self.with_priority = requests.with_priority

    def __getattr__(self, name: str) -> Callable[..., Request]:
        op: ops.Operation = getattr(ops, name)

        def make(*fields: Any) -> Request:
            left_out = [False for field in op.fields[len(fields) - 1 :] if isinstance(field, ops.Flag)]
            return self.make(op, (*fields[:-1], *left_out), fields[-1])

        return make
