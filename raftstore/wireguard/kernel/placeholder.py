"""The placeholder: a peer that holds the prefixes of absent clients that are nested in another client's network.

WireGuard routes each address to the peer with the longest matching prefix. A device that has 192.168.0.0/16 but not the
client with 192.168.7.0/24 would send that client's packets to the wrong site, and accept its source addresses from
there. Nothing can connect as the placeholder, so WireGuard drops both. An arriving client takes its prefixes from the
placeholder.

`wg` clears a peer's allowed IPs before setting them. So two keys alternate, and the prefixes move without a gap.
"""

from base64 import b64encode
from collections.abc import Collection, Set
from hashlib import sha256

from raftstore.system.programs import run

# These public keys are hashes, so their private keys are unknown. WireGuard ignores the last bit.
PLACEHOLDER_KEYS = tuple(
    b64encode(sha256(b"raftstore placeholder %d" % n).digest()[:31] + b"\0").decode() for n in (1, 2)
)


def hold_places(tunnel: str, nested: Set[str], leaving: Collection[str] = ()) -> bool:
    """Give the placeholder the `nested` prefixes that no client has, and return whether anything changed.

    Clients whose keys are in `leaving` count as already gone.
    """
    rows = (line.partition("\t") for line in run("wg", "show", tunnel, "allowed-ips").splitlines())
    held = {key: set(prefixes.split()) - {"(none)"} for key, _, prefixes in rows if key not in leaving}
    current = {key: held.pop(key) for key in PLACEHOLDER_KEYS if key in held}
    wanted = set(nested).difference(*held.values())
    if list(current.values()) == ([wanted] if wanted else []):
        return False
    if wanted:
        key = min(PLACEHOLDER_KEYS, key=lambda key: len(current.get(key, ())))
        lines = ["[Peer]", f"PublicKey = {key}", *(f"AllowedIPs = {prefix}" for prefix in wanted)]
        run("wg", "addconf", tunnel, "/dev/stdin", text="".join(f"{line}\n" for line in lines))
        current.pop(key, None)
    for previous in current:
        run("wg", "set", tunnel, "peer", previous, "remove")
    return True
