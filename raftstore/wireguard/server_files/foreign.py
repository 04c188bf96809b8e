"""Recognises the files of programs for which there is no reader, and tells how to get one that can be read."""

from __future__ import annotations

import re

from raftstore.wireguard.server_files.model import LineError

FOR_SQLITE = (
    "this is a database, as wg-easy has one from version 15 on. Name its wg0.conf instead, which "
    "`docker exec wg-easy cat /etc/wireguard/wg0.conf` prints."
)

_SHOWCONF = "On its machine, `wg showconf DEVICE` prints a file that can be read. `wg` names the device."
_SIGNS = {
    re.compile(r"^\[connection\]", re.MULTILINE): f"a file of NetworkManager. {_SHOWCONF}",
    re.compile(r"^config (interface|wireguard_)|^network\.\w+=", re.MULTILINE): f"a file of OpenWrt. {_SHOWCONF}",
    re.compile(r"^<(opnsense|pfsense)>", re.MULTILINE): f"a file of OPNsense or pfSense. {_SHOWCONF}",
    re.compile(r"^interface: \S+\s+public key:", re.MULTILINE): f"what `wg show` prints. {_SHOWCONF}",
    re.compile(r"^/interface[ /]wireguard", re.MULTILINE): (
        "an export of MikroTik's RouterOS. There, `/interface/wireguard/wg-export [find name=DEVICE] file=wg0.conf` "
        "writes a file that can be read."
    ),
}


def refuse_foreign(text: str) -> None:
    """Raise LineError if the text is of such a program."""
    for sign, what in _SIGNS.items():
        if sign.search(text):
            raise LineError(None, f"this is {what}")
