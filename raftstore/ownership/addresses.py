"""What an audit event records about the address of a session's client, in its `remote` field.

    string   the `remote` of the session's binding, as its owner wrote it
    None     There is no address. The session has no binding, the event changes no session, or the binding is a
             gateway's placeholder (`raftstore/protocol/gateway_names.py`).
    ""       The session has a binding, and the setting `audit.client_addresses` leaves its address out.

Every change that leaves a session ATTACHED repeats the address, so the latest change up to a given time has it. The
hash chain covers the field. Changing these rules therefore needs a new protocol level.
"""

from typing import Final

from raftstore.protocol.gateway_names import ASLEEP, DIALLED, NOWHERE

OMITTED: Final = ""  # No binding has an empty address.
_UNKNOWN: Final = NOWHERE.remote


def address_in(binding: str) -> str | None:
    """Return the client's address in a stored binding, or None if the gateway is not hearing from the client."""
    fields = binding.split("\n")
    if len(fields) != 3:  # No operation creates such a binding, but a snapshot could hold one. `apply` must not raise.
        return None
    transport_id, proto, remote = fields
    return None if remote == _UNKNOWN or transport_id == ASLEEP or proto == DIALLED else remote
