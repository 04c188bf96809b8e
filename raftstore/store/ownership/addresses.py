"""What an audit event says about the address of a session's client, in its field `remote`.

    a text   the `remote` of the session's binding, as its owner has written it
    None     There is no address. The session has no binding, the event changes no session, or the binding is a
             gateway's placeholder (`raftstore/gateway_names.py`).
    ""       The session has a binding, and the setting `audit.client_addresses` leaves its address out.

Every change that leaves a session ATTACHED repeats the address. So the newest change up to a moment tells it.
The hash chain covers the field. A change of these rules therefore needs a new protocol level.
"""

from __future__ import annotations

from typing import Final

from raftstore.gateway_names import ASLEEP, DIALLED, NOWHERE

OMITTED: Final = ""  # No binding has an empty address.
_UNKNOWN: Final = NOWHERE.remote


def address_in(binding: str) -> str | None:
    """Return the client's address in the binding that a record keeps, or None if a gateway does not hear the client."""
    fields = binding.split("\n")
    if len(fields) != 3:  # No operation makes such a binding. But a snapshot could hold one, and `apply` never raises.
        return None
    transport_id, proto, remote = fields
    return None if remote == _UNKNOWN or transport_id == ASLEEP or proto == DIALLED else remote
