"""Parses a client file, which has the same format as a `wg-quick` server file."""

from dataclasses import dataclass, field

from raftstore.config import Address
from raftstore.errors import ConfigError
from raftstore.system.file_kinds import WIREGUARD_CONF, other_kind
from raftstore.system.text_files import read_named, with_plain_spaces
from raftstore.wireguard.clients.client_file import OWN_KEY_PLACEHOLDER
from raftstore.wireguard.server_files.model import Interface, LineError, Network, Server
from raftstore.wireguard.server_files.reading import File
from raftstore.wireguard.server_files.sections import numbered
from raftstore.wireguard.server_files.wg_quick import read_any_wg_quick

CLIENT_FILE_BYTES_MAX = 2**20  # A larger file is rejected. AllowedIPs may list the networks of thousands of sites.

_NAME_ANOTHER = "Use a client file, as printed by `raftstore wireguard add`."


@dataclass(frozen=True)
class ClientFile:
    """What a client needs to reach its gateways. Keys are base64 strings, as in WireGuard."""

    source: str  # the name of the file in messages
    private_key: str = field(repr=False)
    addresses: tuple[Interface, ...]
    gateway_key: str
    preshared_key: str | None = field(repr=False)
    endpoint: Address | None
    allowed_ips: tuple[Network, ...]


def read_client_file(file: File) -> ClientFile:
    """Parse the file. Raises ConfigError, which never shows a key, if it cannot be read or used."""
    try:
        source, text = read_named(file, CLIENT_FILE_BYTES_MAX)
    except OSError as problem:
        raise ConfigError(f"{file}: the file cannot be read: {problem.strerror}. {_NAME_ANOTHER}") from None
    text = with_plain_spaces(text)
    try:
        _refuse_placeholder(text)
        return _as_client(source, read_any_wg_quick(text))
    except LineError as problem:
        raise ConfigError(other_kind(text, source, WIREGUARD_CONF) or f"{source}: {problem}") from None


def _refuse_placeholder(text: str) -> None:
    for number, line in numbered(text):
        if OWN_KEY_PLACEHOLDER in line.partition("#")[0]:
            advice = "Put the client's private key there, or add another client without --public-key."
            raise LineError(number, f"PrivateKey is still the placeholder {OWN_KEY_PLACEHOLDER}. {advice}")


def _as_client(source: str, device: Server) -> ClientFile:
    peers = [peer for peer in device.peers if not peer.is_disabled]
    if len(peers) != 1:
        raise LineError(None, f"the file has {len(peers)} peers, but a client has exactly one. {_NAME_ANOTHER}")
    [gateway] = peers
    if device.private_key is None:
        raise LineError(None, "[Interface] has no PrivateKey. Add the client's private key there.")
    if gateway.lost_parts:
        raise LineError(*gateway.lost_parts[0])
    if gateway.problem:
        raise LineError(gateway.line, f"this peer cannot be used: {gateway.problem}.")
    return ClientFile(
        source=source,
        private_key=device.private_key,
        addresses=tuple(device.addresses),
        gateway_key=gateway.public_key,
        preshared_key=gateway.preshared_key,
        endpoint=Address.parse(gateway.endpoint) if gateway.endpoint else None,
        allowed_ips=tuple(gateway.allowed_ips),
    )
