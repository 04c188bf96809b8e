"""The restrictions of clients in files. WireGuard has none, so `export` writes them as comments for `import` to read.

An import never interprets the rules of an export (`limits.py`), because the comments say the same. A checksum tells
whether that is still true. Rules that have been edited count as anybody else's.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from hashlib import blake2b
from ipaddress import ip_network

from raftstore.config.typed_values import split_list
from raftstore.errors import InvalidArgument
from raftstore.wireguard.clients.access import access_list
from raftstore.wireguard.clients.long_lines import list_lines
from raftstore.wireguard.server_files.limits import LIMITS_TABLE
from raftstore.wireguard.server_files.model import Network, Server, ServerPeer
from raftstore.wireguard.server_files.sections import Comments, Line, Section
from raftstore.wireguard.server_files.values import Setting

_CHECKSUM_BYTES = 8
_ALLOW = re.compile(r"#\s*raftstore\s+allow\b(.*)", re.IGNORECASE)
_NETWORKS = re.compile(r"#\s*raftstore\s+networks\b(.*)", re.IGNORECASE)
_CHECKSUM = re.compile(r"#\s*raftstore\s+rules\s+(\w+)", re.IGNORECASE)
_PROSE = re.compile(  # at the top of an export of 0.11.0
    r"# ?(\S+) is commented out, because this file has no access lists\. Enable it only where it is restricted to(.*)"
)


def list_comments(peer: ServerPeer) -> list[str]:
    """Return the comment with the peer's access list, if it has one. It is one line, so that no part gets lost."""
    return [f"# raftstore allow {', '.join(peer.allow)}"] if peer.allow else []


def read_list_comment(peer: ServerPeer, section: Section, comments: Comments) -> None:
    """Set the peer's access list from these comments of its section."""
    for place in (comments.first, comments):
        if found := [comment[1] for comment in map(_ALLOW.fullmatch, place) if comment]:
            _restrict(peer, " ".join(found))
            return
    if section.is_restricted:
        peer.problem = "it is marked as restricted, but lacks its comment `# raftstore allow`"


def read_lists_in_prose(server: Server, lines: Iterable[Line]) -> None:
    """Give the peers the access lists that an export of 0.11.0 names at its top."""
    peers = {peer.name: peer for peer in server.peers}
    for number, line in lines:
        if "restricted" in line and (found := _PROSE.fullmatch(" ".join(line.split()))):
            if found[1] in peers:
                _restrict(peers[found[1]], found[2].removesuffix("."))
            else:
                server.note(number, "no peer has this name, so this access list is not imported.")


def _restrict(peer: ServerPeer, text: str) -> None:
    """A peer with a corrupt list is skipped, or it would reach more than it may."""
    try:
        peer.allow = access_list(split_list(text) or [""])
    except InvalidArgument:  # The message would quote the comment, which may contain a key.
        peer.problem = "the access list in its comment cannot be read; write it like 10.0.0.20:443/tcp, 10.0.1.0/24"


def limit_comments(networks: Sequence[Network], hooks: Iterable[str]) -> Iterator[str]:
    """Yield the comments for these lines of `limit_hooks`, which let clients reach these networks."""
    yield from list_lines("# raftstore networks ", networks)
    yield f"# raftstore rules {_checksum(map(str, networks), (hook.partition('=')[2] for hook in hooks))}"


def without_own_limits(server: Server, lines: Sequence[Line], hooks: Sequence[Setting]) -> Sequence[Setting]:
    """If the rules of an export are as it has written them, set `server.networks`, and return only the other hooks."""
    networks = [item for _, line in lines if (found := _NETWORKS.fullmatch(line)) for item in split_list(found[1])]
    checksums = [found[1].lower() for _, line in lines if (found := _CHECKSUM.fullmatch(line))]
    if _checksum(networks, (hook.value for hook in hooks if _is_limit(hook))) not in checksums:
        return hooks
    try:
        server.networks = [ip_network(text) for text in networks]
    except ValueError:
        return hooks
    return [hook for hook in hooks if not _is_limit(hook)]


def _is_limit(hook: Setting) -> bool:
    return LIMITS_TABLE in " ".join(hook.value.split())


def _checksum(networks: Iterable[str], commands: Iterable[str]) -> str:
    words = (word for text in (*networks, *commands) for word in text.split())
    return blake2b(" ".join(words).encode(errors="replace"), digest_size=_CHECKSUM_BYTES).hexdigest()
