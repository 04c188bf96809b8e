"""No `repr` contains a private or preshared key, because programs log results and tracebacks show local variables."""

from pathlib import Path

import pytest

from raftstore.install.files import WantedFile
from raftstore.manage.wireguard.changing import ChangedWireguardClient, ClientChange
from raftstore.manage.wireguard.clients import NewWireguardClient
from raftstore.transport.certs import Issued
from raftstore.transport.pem import Block, _Piece
from raftstore.wireguard.clients.keys import new_key
from raftstore.wireguard.kernel.device import Peer
from raftstore.wireguard.server_files.model import Command, Server, ServerPeer
from raftstore.wireguard.server_files.sections import numbered, split_sections
from raftstore.wireguard.server_files.values import Setting

SECRET = new_key()
FILE = f"[Interface]\n# PrivateKey = {SECRET}\nPrivateKey = {SECRET}\n"
HOLDERS = [
    NewWireguardClient("laptop", ("10.8.0.2",), "public", FILE),
    ChangedWireguardClient("laptop", ("10.8.0.2",), "public", FILE),
    ClientChange({}, SECRET, True, SECRET, None),
    Issued(b"certificate", SECRET.encode()),
    Block("ca.key: line 1", "PRIVATE KEY", SECRET.encode()),
    _Piece("ca.key: line 2", SECRET),
    WantedFile(Path("server.key"), SECRET.encode()),
    Setting(2, "PresharedKey", SECRET),
    Setting(2, SECRET.removesuffix("="), ""),  # a line with nothing but a key
    Command(3, f"wg set %i private-key <(echo {SECRET})"),
    *split_sections(numbered(FILE)),
    Server(private_key=SECRET, peers=[ServerPeer("public", preshared_key=SECRET)]),
    Peer("public", (), preshared_key=SECRET),
]


@pytest.mark.parametrize("holder", HOLDERS, ids=lambda holder: type(holder).__name__)
def test_a_repr_contains_no_key(holder):
    assert SECRET[:20] not in f"{holder!r} {holder}"


def test_a_result_shows_its_other_fields_and_stays_a_tuple():
    added = NewWireguardClient("laptop", ("10.8.0.2",), "public", FILE)
    assert repr(added) == "NewWireguardClient(client='laptop', addresses=('10.8.0.2',), public_key='public', ...)"
    assert added._asdict()["configuration"] == added[3] == FILE
