"""Keeps `add` and `import` from making clients for a key that the gateways do not have."""

from __future__ import annotations

from collections.abc import Mapping

from raftstore.config import WireguardTable
from raftstore.manage.errors import RefusedError
from raftstore.status import Status
from raftstore.store.ownership.gateway_reports import GatewayReport
from raftstore.types import Table
from raftstore.wireguard.clients.entry import CLIENTS
from raftstore.wireguard.terms import PUBLIC_KEY, ExpectedKeys, digest, unpack


def check_server_key(gateways: WireguardTable, public_key: str, statuses: Mapping[str, Status], table: Table) -> None:
    """Raise RefusedError if the key file on this machine, which has this public key, is not that of the gateways.

    If the gateways differ, those are right whose key most clients expect. If none tells its key, any will do.
    """
    digests = _digests(statuses, table)
    counts = ExpectedKeys().count(entry for name, entry in table.entries.items() if name.startswith(CLIENTS))
    clients = {digest(key): count for key, count in counts.items()}
    most = max((clients.get(each, 0) for each in digests.values()), default=0)
    right = {node_id: each for node_id, each in digests.items() if clients.get(each, 0) == most}
    if right and digest(public_key) not in right.values():
        raise RefusedError(
            f"{gateways.key} is not the key that the gateways have, so they would not serve the client. Nothing was "
            f"changed. Copy the file from {' or '.join(sorted(right))}. If the key is to change, first give the new "
            "one to all gateways, and restart them."
        )


def _digests(statuses: Mapping[str, Status], table: Table) -> dict[str, str]:
    """Return the digest of each running gateway's key. Its report stands in for an API that is out of reach."""
    live = {lease["node"] for status in statuses.values() for lease in status.get("nodes", []) if lease["live"]}
    reported = {node_id: unpack(GatewayReport.read(table, node_id).terms) for node_id in live - statuses.keys()}
    digests = {node_id: terms[PUBLIC_KEY] for node_id, terms in reported.items() if PUBLIC_KEY in terms}
    return digests | {
        n: digest(status["settings"][PUBLIC_KEY]) for n, status in statuses.items() if "settings" in status
    }
