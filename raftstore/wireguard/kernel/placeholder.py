"""The placeholder, a peer that holds the prefixes of absent clients which lie within another client's network.

WireGuard gives each address to the peer with the longest prefix. A device that has 192.168.0.0/16 and lacks the client
with 192.168.7.0/24 would send that one's packets to the wrong site, and accept its source from there. Nobody can talk
to the placeholder, so WireGuard drops both. A client that arrives takes its prefixes from the placeholder.

`wg` empties a peer's allowed IPs before it sets them. So two keys take turns, and the prefixes move without a gap.
"""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Collection, Set
from hashlib import sha256

from raftstore.system.programs import run

# These public keys are digests, so nobody knows their private keys. WireGuard ignores the last bit.
PLACEHOLDER_KEYS = tuple(
    b64encode(sha256(b"raftstore placeholder %d" % n).digest()[:31] + b"\0").decode() for n in (1, 2)
)


def hold_places(tunnel: str, nested: Set[str], leaving: Collection[str] = ()) -> bool:
    """Give the placeholder those `nested` prefixes that no client has, and return whether anything had to be changed.

    The clients with the keys in `leaving` count as gone.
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
