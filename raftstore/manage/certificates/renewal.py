"""Chooses the certificates that `raftstore cert renew --all` replaces."""

from raftstore.manage.certificates.issuing import starts_at_or_after
from raftstore.manage.cluster import OPERATOR, Cluster
from raftstore.manage.progress import Progress, silent
from raftstore.manage.views import NOT_IN_FILE
from raftstore.system.shell import shell_command
from raftstore.transport.certs import read_revoked


async def names_to_renew(cluster: Cluster, *, progress: Progress = silent) -> list[str]:
    """Return the nodes in cluster.conf and the operator, and report the names that are left out.

    A new certificate overrides a revocation. A routine renewal must not let a stolen machine back in, so a name whose
    certificate is revoked is left out.
    """
    config = cluster.config
    revoked = read_revoked(config.ca_path)
    if cluster_map := await cluster.map_if_known():  # It also has the changes that were made from other machines.
        for name, before in cluster_map.revoked.items():
            revoked[name] = max(before, revoked.get(name, 0))
        for node_id in cluster_map.node_ids:
            if node_id not in config.node_ids:
                progress(f"{node_id} belongs to the cluster, but {NOT_IN_FILE}. Add one, and renew it too.")

    paths = {node.id: node.cert for node in config.nodes}
    paths[OPERATOR] = config.tls_dir / f"{OPERATOR}.pem"
    names = []
    for name, path in paths.items():
        if name in revoked and not starts_at_or_after(path, revoked[name]):
            renewal = shell_command("raftstore cert renew", name)
            progress(f"{name} is revoked, so it is left out. To let it back in, run: {renewal}")
        else:
            names.append(name)
    return names
