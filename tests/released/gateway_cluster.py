"""Three WireGuard gateways on hosts of their own, which a release has set up."""

import contextlib
import re
from urllib.parse import quote

import pytest

from jepsen_like.tunnel.user import why_no_laboratory
from raftstore.testing.devices import make_device
from raftstore.testing.network import CLIENTS, INNER_NETWORKS, SHARED, GatewayNetwork
from tests.released.api import PATIENCE_S
from tests.released.cluster import SETTINGS, SHORT_LEASE_MS, Cluster

REPLACED_LINES = re.compile(
    r"(?m)^(api = |\[timing\]|\w*lease_\w*ms = |election_timeout_|heartbeat_interval_ms = ).*\n"
)


@pytest.fixture
def network(request, monkeypatch):
    """The hosts. By default each gateway has two interfaces, but a test may ask for another kind of network."""
    if why := why_no_laboratory():
        pytest.skip(why)
    monkeypatch.setattr("raftstore.testing.namespace.READY_WAIT_S", PATIENCE_S)
    with contextlib.closing(getattr(request, "param", GatewayNetwork)(gateways=3)) as made:
        yield made


@contextlib.contextmanager
def gateways(released, network, *init_arguments):
    """Yield a cluster that the release has created for the three gateway hosts of the network."""
    hosts = [f"--host=10.20.0.{number}" for number in (1, 2, 3)]
    tunnel = ["--wireguard", "--address", SHARED[0], "--clients", CLIENTS[0], "--network", INNER_NETWORKS[0]]
    with Cluster(released, *hosts, *tunnel, *init_arguments) as cluster:
        outer, inner = network.cards[0], network.cards[-1]
        text = cluster.config.read_text().replace('"eth0"', f'"{outer}"').replace('"eth1"', f'"{inner}"')
        # Unix sockets can be reached from outside the hosts, and a busy machine needs a longer lease.
        settings = SETTINGS
        if "\nshort_lease_ms = " in text:
            settings = SETTINGS.replace("[timing]\n", f"[timing]\nshort_lease_ms = {SHORT_LEASE_MS}\n")
        cluster.config.write_text(REPLACED_LINES.sub("", text) + settings)
        for node_id, host in zip(cluster.ids, network.gateways, strict=True):
            make_device(host)
            cluster.enter[node_id] = host.enter
        yield cluster


def attached_at(cluster, session_id):
    """Return the owner of a session, or None while it is not bound."""
    session = cluster.api["vpn-1"].call("GET", f"/v1/sessions/{quote(session_id, safe='')}").body.get("session")
    return session["owner"] if session and session["state"] == "ATTACHED" else None
