"""Refuses to create clients for a key that the gateways do not have, or that `rotate-key` has replaced."""

from collections.abc import Mapping

from raftstore.config import WireguardTable
from raftstore.manage.errors import RefusedError
from raftstore.ownership.gateway_reports import GatewayReport
from raftstore.protocol.gateway_names import ROTATED_KEY
from raftstore.status import Status
from raftstore.types import Table
from raftstore.wireguard.clients.entry import CLIENTS
from raftstore.wireguard.shared_settings import PUBLIC_KEY, ExpectedKeys, digest, unpack


def check_server_key(gateways: WireguardTable, public_key: str, statuses: Mapping[str, Status], table: Table) -> None:
    """Raise RefusedError if the key file on this machine, which has this public key, is not that of the gateways.

    The key of the last rotation wins as long as a client expects it. Otherwise, if the gateways differ, the key that
    most clients expect wins. If no gateway reports its key, any key is accepted.
    """
    counts = ExpectedKeys().count(entry for name, entry in table.entries.items() if name.startswith(CLIENTS))
    digests = key_digests(statuses, table)
    if (rotated := rotated_key(table)) == public_key and (counts[public_key] or not counts):
        return
    if rotated in counts:
        raise RefusedError(
            f"{gateways.key} is not the key that `raftstore wireguard rotate-key` generated, whose public key is "
            f"{rotated}. Nothing was changed. If that command was interrupted, run it again in the same place. "
            "Otherwise copy the file from there."
        )
    clients = {digest(key): count for key, count in counts.items()}
    most = max((clients.get(each, 0) for each in digests.values()), default=0)
    right = {node_id: each for node_id, each in digests.items() if clients.get(each, 0) == most}
    if right and digest(public_key) not in right.values():
        raise RefusedError(
            f"{gateways.key} is not the gateways' key, so they would not serve the client. Nothing was "
            f"changed. Copy the file from {' or '.join(sorted(right))}. To change the key, then run: "
            "raftstore wireguard rotate-key"
        )


def rotated_key(table: Table) -> str | None:
    """Return the public key that the last rotation generated, or None if there was none."""
    value = table.entries.get(ROTATED_KEY)
    return None if value is None else value.decode(errors="replace")


def key_digests(statuses: Mapping[str, Status], table: Table) -> dict[str, str]:
    """Return the digest of each running gateway's key. If its API is unreachable, use its report in the table."""
    live = {lease["node"] for status in statuses.values() for lease in status["nodes"] if lease["live"]}
    reported = {node_id: unpack(GatewayReport.read(table, node_id).terms) for node_id in live - statuses.keys()}
    digests = {node_id: terms[PUBLIC_KEY] for node_id, terms in reported.items() if PUBLIC_KEY in terms}
    return digests | {
        n: digest(status["settings"][PUBLIC_KEY]) for n, status in statuses.items() if "settings" in status
    }
