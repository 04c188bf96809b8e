"""Reads a private key and a client's entry, and prints the access list with which a gateway serves it, or null."""

import json
import sys

from raftstore.config import WireguardTable
from raftstore.system.programs import CommandError
from raftstore.wireguard.kernel.client_setup import EntryReader

private_key, entry = json.load(sys.stdin)
try:
    print(json.dumps(EntryReader(WireguardTable(), private_key).read(entry.encode()).peer.allow))
except CommandError:
    print("null")
