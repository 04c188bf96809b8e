"""Computes a device's inner address from its session id, which is "ACCOUNT/SLOT"."""

from ipaddress import IPv4Address, IPv4Network

# A change of any of these renumbers all devices.
POOL = IPv4Network("10.64.0.0/12")
FIRST = POOL[2]  # The network's own address and the server's come before it.
SLOTS = 4  # at least as many as an account may ever have devices


def address_of(session_id: str) -> IPv4Address:
    """Raises ValueError if the id has no address."""
    account, slot = map(int, session_id.split("/"))
    address = FIRST + account * SLOTS + slot
    if session_id_of(address) != session_id:
        raise ValueError(f"{session_id} has no address in {POOL}")
    return address


def session_id_of(address: IPv4Address) -> str | None:
    """Return the only id that can have this address, such as for a returning packet."""
    if not FIRST <= address < POOL.broadcast_address:
        return None
    account, slot = divmod(int(address) - int(FIRST), SLOTS)
    return f"{account}/{slot}"
