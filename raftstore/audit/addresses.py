"""Describes the client address that an event records. The field is defined in `ownership/addresses.py`."""

import json
import re

from raftstore.audit.lines import Line
from raftstore.members import CLIENT_ADDRESSES
from raftstore.ownership.addresses import OMITTED

_PLAIN = re.compile(r"[A-Za-z0-9_.:%\[\]-]+")


def quoted(remote: object) -> str:
    """Format an address for display. Programs can pass any string, which must not be mistaken for our own text."""
    return remote if isinstance(remote, str) and _PLAIN.fullmatch(remote) else json.dumps(remote)


def about_address(last: Line) -> str:
    """Return a sentence, without the final period, about the client's address after this change to its session.

    It says "last known", because a gateway that takes a session over keeps the old address until it hears from the
    client.
    """
    if last["to_state"] != "ATTACHED":
        why = "the session had no binding"
    elif "remote" not in last:
        why = f"event {last['number']} was written before protocol level 2"
    elif last["remote"] == OMITTED:
        why = f'{CLIENT_ADDRESSES} was "omit"'
    elif last["remote"] is None:
        why = "its gateway had not heard from the client"
    else:
        return f"The last known address of its client was {quoted(last['remote'])} (event {last['number']})"
    return f"No address of its client is recorded for that moment, because {why}"
