"""The nftables table in which 0.11.0 kept the access lists. A saved ruleset can bring it back at any time.

Its twin `raftstore_owned-*` needs no care, because it ends with whichever `nft` process has loaded it.
"""

import re

from raftstore.system.programs import CommandError, run

_NAME = "inet raftstore_access-"  # and the device


def devices_with_table() -> list[str]:
    """Return the devices that such tables are named after. If `nft` does not work, there are none."""
    try:
        return re.findall(rf"^table {_NAME}(\S+)$", run("nft", "list", "tables"), re.MULTILINE)
    except CommandError:
        return []


def remove_table(device: str) -> str:
    """Remove the table of the gateway with this device, if it is there. Returns its description for the log."""
    table = _NAME + device
    run("nft", "-f", "-", text=f"add table {table}\ndelete table {table}\n")
    return f"the absence of the outdated nftables table {table}"
