"""The CA, the certificates and the revocations of a release keep their meaning."""

import pytest

from tests.released.cluster import Cluster
from tests.released.names import command_facts, has_command
from tests.released.opening import start_on_old_data
from tests.released.releases import RELEASES
from tests.released.roles import ALL, NODE, NOTHING, api_for, rights
from tests.released.trees import PRESENT


def has_role_metrics(released):
    """Return whether the release has that role, which is then the default."""
    return ("command", "raftstore", "cert", "client", "--role", "may be metrics") in command_facts(released)


def issue(cluster, released):
    """Issue each kind of certificate that the release has. Return the permissions of each holder."""
    cluster.run(released, "cert", "client", "plain", ".")
    if not has_command(released, "cert client --role"):
        return {"operator": ALL, "plain": ALL}
    cluster.run(released, "cert", "client", "gateway", "--role", "gateway", "--node", NODE)
    cluster.run(released, "cert", "client", "former", "--role", "operator")
    file_only = ["--file-only"] if has_command(released, "cert revoke --file-only") else []  # No node runs yet.
    cluster.run(released, "cert", "revoke", "former", *file_only)
    plain = NOTHING if has_role_metrics(released) else {"read"}
    return {"operator": ALL, "plain": plain, "gateway": {"read", "steer"}, "former": NOTHING}


@pytest.mark.parametrize("release", RELEASES)
def test_each_holder_keeps_its_permissions(release, tree_of):
    released = tree_of(release)
    with Cluster(released, "--nodes", 1) as cluster:
        line = f'id = "{NODE}"\n'
        api = f'api = "tcp:127.0.0.1:{cluster.base_port + 1}"\n'
        cluster.config.write_text(cluster.config.read_text().replace(line, line + api))
        cluster.api[NODE] = api_for(cluster, "operator")
        expected = issue(cluster, released)
        cluster.begin(released)
        assert {holder: rights(cluster, holder) for holder in expected} == expected
        cluster.stop(NODE)

        if release.needs_upgrade:  # Its client certificates have no role, so the operator takes the upgrade step.
            cluster.run(PRESENT, "cert", "renew", "operator")
            cluster.api[NODE] = api_for(cluster, "operator")
            expected["plain"] = NOTHING
        start_on_old_data(cluster, release, PRESENT)
        assert {holder: rights(cluster, holder) for holder in expected} == expected
        assert (api_for(cluster, "plain").call("GET", "/metrics").status == 200) != release.needs_upgrade
        cluster.run(released, "session", "create", "alice")
        cluster.run(PRESENT, "session", "terminate", "alice", "--expected-version", 1, "--operator")

        # The old CA still issues certificates.
        cluster.run(PRESENT, "cert", "client", "newcomer", "--role", "operator")
        cluster.run(PRESENT, "cert", "renew", NODE)
        assert rights(cluster, "newcomer") == ALL
