"""Recognizes the files of unsupported programs, and explains how to get a file that can be read."""

import re

from raftstore.wireguard.server_files.model import LineError

FOR_SQLITE = (
    "this is a database, like the one in wg-easy 15 and later. Use its wg0.conf instead, which "
    "`docker exec wg-easy cat /etc/wireguard/wg0.conf` prints."
)

_SHOWCONF = "On that machine, `wg showconf DEVICE` prints a file that raftstore can read. `wg` shows the device name."
_SIGNS = {
    re.compile(r"^\[connection\]", re.MULTILINE): f"a NetworkManager file. {_SHOWCONF}",
    re.compile(r"^config (interface|wireguard_)|^network\.\w+=", re.MULTILINE): f"an OpenWrt file. {_SHOWCONF}",
    re.compile(r"^<(opnsense|pfsense)>", re.MULTILINE): f"an OPNsense or pfSense file. {_SHOWCONF}",
    re.compile(r"^interface: \S+\s+public key:", re.MULTILINE): f"the output of `wg show`. {_SHOWCONF}",
    re.compile(r"^/interface[ /]wireguard", re.MULTILINE): (
        "a MikroTik RouterOS export. There, `/interface/wireguard/wg-export [find name=DEVICE] file=wg0.conf` "
        "writes a file that raftstore can read."
    ),
}


def refuse_foreign(text: str) -> None:
    """Raise LineError if the text comes from such a program."""
    for sign, what in _SIGNS.items():
        if sign.search(text):
            raise LineError(None, f"this is {what}")
