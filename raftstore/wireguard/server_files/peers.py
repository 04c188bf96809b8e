"""Parses a peer's section, and resolves duplicates among peers as WireGuard does."""

import re
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace

from raftstore.system.text_files import is_undecodable
from raftstore.wireguard.clients.keys import public_key
from raftstore.wireguard.server_files import values
from raftstore.wireguard.server_files.dates import read_date_comment
from raftstore.wireguard.server_files.hiding import holds_key
from raftstore.wireguard.server_files.model import LineError, Network, Note, Server, ServerPeer
from raftstore.wireguard.server_files.peer_names import read_comments
from raftstore.wireguard.server_files.restrictions import read_list_comment
from raftstore.wireguard.server_files.sections import Comments, Section
from raftstore.wireguard.server_files.values import Setting

PEER_KEYS = ("PublicKey", "PresharedKey", "AllowedIPs", "Endpoint", "PersistentKeepalive")

_KEYS = ("PublicKey", "PresharedKey")
# A setting or section header that ended up on the same line, or an address that `wg` removes from the peer
_MORE_THAN_A_VALUE = re.compile(r"=|\[[a-z ]*(peer|interface)|preshared|(^|[, ])-[0-9a-f]*[.:]", re.IGNORECASE)
_STAND_INS = ("x", " ", '"')  # A byte that is not UTF-8 may be a letter, a space or a quote.


@dataclass
class Draft:
    """A peer as one section describes it. A later section with the same key changes only the settings that it has."""

    peer: ServerPeer
    given: dict[str, int] = field(default_factory=dict)  # the line number of each setting, by name

    @classmethod
    def of(cls, section: Section) -> Draft:
        """Start a draft from the section's comments."""
        peer = _described(section, section.comments)
        if any(map(is_undecodable, section.comments)):
            readings = (_described(section, section.comments.with_stand_in(each)) for each in _STAND_INS)
            peer.has_undecodable_comment = any(reading != peer for reading in readings)
        return cls(peer)

    def set(self, server: Server, setting: Setting) -> None:
        """Apply one of PEER_KEYS other than AllowedIPs."""
        with self._as_a_part(setting, may_be_lost=setting.name not in _KEYS and _is_only_a_value(setting)):
            match setting.name:
                case "PublicKey":
                    self.peer.public_key = values.key(setting)
                case "PresharedKey":
                    self.peer.preshared_key = values.secret_key(setting)
                case "Endpoint":
                    self.peer.endpoint = values.endpoint(setting)
                case "PersistentKeepalive":
                    self.peer.keepalive = values.number(setting, off="off")
            note_repetition(server, self.given, setting)
            self.peer.lines[setting.name] = setting.line

    def allow(self, server: Server, setting: Setting, items: Sequence[str]) -> None:
        """Add these items of a setting to the allowed IPs."""
        server.count_addresses(setting.line, len(items))
        if "" in items:
            server.note(setting.line, f"{setting.name} has an extra comma. Is an address missing?")
        addresses = []
        may_be_lost = _is_only_a_value(setting)
        for item in filter(None, items):
            with self._as_a_part(setting, may_be_lost=may_be_lost):
                addresses.append(values.address(setting, item))
        for address in addresses:
            if address.ip != address.network.network_address:
                advice = f"If you meant a single address, write {address.ip}/{address.max_prefixlen}."
                server.note(setting.line, f"{address} means the whole network {address.network}. {advice}")
                self.peer.written_addresses.append(address.ip)
            self.peer.allowed_ips.append(address.network)
            self.peer.lines[address.network] = setting.line

    @contextmanager
    def _as_a_part(self, setting: Setting, *, may_be_lost: bool) -> Iterator[None]:
        """Record and skip an invalid value if it `may_be_lost`. Any other invalid value fails the whole file."""
        try:
            yield
        except LineError as error:
            if not may_be_lost:
                raise
            self.peer.lost_parts.append(Note(setting.line, error.problem))

    def finished(self) -> Draft:
        """Return this draft if it describes a peer, or raise LineError."""
        if not self.peer.public_key:
            raise LineError(self.peer.line, "this peer has no PublicKey.")
        return self


def _described(section: Section, comments: Comments) -> ServerPeer:
    """Return the peer of a section, with only what these comments say about it."""
    name, label = read_comments(comments)
    peer = ServerPeer("", section.line, name, label, is_disabled=section.is_disabled)
    read_date_comment(peer, comments.first)
    read_list_comment(peer, section, comments)
    return peer


def _is_only_a_value(setting: Setting) -> bool:
    """Return whether a setting holds nothing but its value.

    A line that was merged with the next one may contain a preshared key, which must never be dropped.
    """
    return not (_MORE_THAN_A_VALUE.search(setting.value) or holds_key(setting.value))


def note_repetition(server: Server, given: dict[str, int], setting: Setting) -> None:
    """Record a single-valued setting in `given`, and warn if it is a duplicate."""
    if setting.name in given:
        server.note(setting.line, f"{setting.name} is also set on line {given[setting.name]}. The last value wins.")
    given[setting.name] = setting.line


def resolve(server: Server, drafts: Sequence[Draft]) -> list[ServerPeer]:
    """Return the peers that a WireGuard device would have after applying these in order, plus the disabled ones."""
    own_key = server.private_key and public_key(server.private_key)
    enabled = _Device(server)
    disabled: dict[str, ServerPeer] = {}
    for draft in drafts:
        peer = draft.peer
        if not peer.is_disabled and peer.expires_at is not None and peer.expires_at <= time.time():
            peer.is_disabled = peer.has_expired = True
            server.note(peer.line, "the expiry date of this peer has passed, so it is treated as expired.")
        if peer.public_key == own_key:
            server.note(peer.line, "this peer has the server's own key. WireGuard ignores it, and so does raftstore.")
        elif not peer.is_disabled:
            enabled.configure(draft)
        else:
            if earlier := disabled.get(peer.public_key):
                server.note(earlier.line, f"this disabled peer is left out, because line {peer.line} has the same key.")
            disabled[peer.public_key] = replace(peer, allowed_ips=list(dict.fromkeys(peer.allowed_ips)))
    peers = enabled.peers()
    for key, peer in disabled.items():
        if key in peers:
            server.note(peer.line, f"this disabled peer is left out, because line {peers[key].line} has the same key.")
            peers[key].allow = peers[key].allow or peer.allow
    found = disabled | peers
    return [found[key] for key in dict.fromkeys(draft.peer.public_key for draft in drafts) if key in found]


class _Device:
    """Mimics how a WireGuard device applies peers. Each network belongs to at most one peer."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._peers: dict[str, ServerPeer] = {}
        self._owners: dict[Network, ServerPeer] = {}

    def configure(self, draft: Draft) -> None:
        peer = self._peers.setdefault(draft.peer.public_key, draft.peer)
        if peer is not draft.peer:
            self._update(peer, draft)
        for network in peer.allowed_ips:
            previous = self._owners.get(network, peer)
            if previous is not peer:
                text = f"the peer on line {previous.line} also has {network}, and loses it to this later one."
                self._server.note(draft.peer.line, text)
            self._owners[network] = peer

    def peers(self) -> dict[str, ServerPeer]:
        return {key: replace(peer, allowed_ips=self._networks_of(peer)) for key, peer in self._peers.items()}

    def _networks_of(self, peer: ServerPeer) -> list[Network]:
        return [network for network in dict.fromkeys(peer.allowed_ips) if self._owners.get(network) is peer]

    def _update(self, peer: ServerPeer, draft: Draft) -> None:
        later = draft.peer
        text = f"the peer on line {peer.line} has the same key. They are merged, and only the later AllowedIPs apply."
        self._server.note(later.line, text)
        for network in self._networks_of(peer):
            del self._owners[network]
        peer.allowed_ips = later.allowed_ips
        peer.written_addresses = later.written_addresses
        peer.lines |= later.lines
        peer.lost_parts += later.lost_parts
        peer.name = peer.name or later.name
        peer.label = peer.label or later.label
        peer.has_undecodable_comment |= later.has_undecodable_comment
        peer.problem = peer.problem or later.problem
        peer.allow = peer.allow or later.allow
        peer.expires_at = peer.expires_at or later.expires_at
        if "PresharedKey" in draft.given:
            peer.preshared_key = later.preshared_key
        if "Endpoint" in draft.given:
            peer.endpoint = later.endpoint
        if "PersistentKeepalive" in draft.given:
            peer.keepalive = later.keepalive
