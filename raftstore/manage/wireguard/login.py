"""Finds the client through whose tunnel the operator has logged in, so that a change can ask before it cuts that off.

The only evidence is the source address of the SSH session. A jump host or NAT hides it, and a shell in tmux has that of
the login that started it.
"""

import os
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from ipaddress import IPv6Address, ip_address, ip_network
from pathlib import Path

from raftstore.manage.cluster import Cluster
from raftstore.wireguard.clients.entry import CLIENTS, ClientEntry, Host

ANCESTORS_MAX = 32  # how many parent processes are searched for the SSH session. Beyond them, none is assumed.

_VARIABLE = "SSH_CONNECTION"  # the source address and port, and then the server's


def login_address() -> Host | None:
    """Return the source address of this process's SSH session, or None if it is unknown."""
    connection = os.environ[_VARIABLE] if _VARIABLE in os.environ else _connection_of_ancestors()
    try:
        address = ip_address(connection.split()[0])
    except IndexError, ValueError:
        return None
    return (address.ipv4_mapped or address) if isinstance(address, IPv6Address) else address


def _connection_of_ancestors() -> str:
    """Return the SSH connection from the environment of a parent process.

    `sudo` and `su -` drop the variable, but root can read it from the shell that started them.
    """
    prefix = f"{_VARIABLE}=".encode()
    for process in _ancestors():
        with suppress(OSError):
            for setting in (process / "environ").read_bytes().split(b"\0"):
                if setting.startswith(prefix):
                    return os.fsdecode(setting.removeprefix(prefix))
    return ""


def _ancestors() -> Iterator[Path]:
    pid = os.getppid()
    with suppress(OSError, IndexError):  # The first process has the parent 0, which does not exist.
        for _ in range(ANCESTORS_MAX):
            process = Path(f"/proc/{pid}")
            yield process
            after_name = (process / "stat").read_bytes().rpartition(b")")[2]
            pid = int(after_name.split()[1])


async def is_login_client(cluster: Cluster, name: str, login: Host | None) -> bool:
    """Return whether packets to the address `login` go through this client's tunnel."""
    if login is None:
        return False
    async with cluster.connect() as client:
        entries = (await client.read_table()).entries
    routes: dict[str, Iterable[str]] = {}
    for place in (place for place in entries if place.startswith(CLIENTS)):
        with suppress(KeyError, TypeError, ValueError):  # An unreadable entry is not served, and must stay removable.
            entry = ClientEntry.read(entries[place])
            routes[place.removeprefix(CLIENTS)] = (*entry.addresses, *entry.networks)
    return client_at(login, routes) == name


def client_at(address: Host, routes: Mapping[str, Iterable[str]]) -> str | None:
    """Return the client that has this address. `routes` are each one's addresses and networks.

    The longest prefix wins, as in WireGuard.
    """
    matches = []
    for name, texts in routes.items():
        for text in texts:
            with suppress(ValueError):
                if address in (network := ip_network(text)):
                    matches.append((network.prefixlen, name))
    return max(matches)[1] if matches else None
