"""Finds out whether the machine belongs to another cluster or node, or has newer files than a bundle.

One machine runs one node of one cluster. A second VPN on the same gateways is not supported, because the gate and the
service are named after the node alone.
"""

import os
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

from cryptography import x509

from raftstore.config import ClusterConfig, NodeConfig
from raftstore.errors import StorageError
from raftstore.install.machine import InstallError, Machine
from raftstore.install.record import InstallRecord
from raftstore.manage.bundles.file_format import AUTHORITY, CERTIFICATE, Bundle
from raftstore.storage.identity import FILE_NAME, read_identity
from raftstore.system.disk import OsDisk
from raftstore.transport.certs import node_uri
from raftstore.transport.pem import certificates_in
from raftstore.transport.tls import own_certificates, uris_in


def check_names(
    bundle: Bundle, machine: Machine, record: InstallRecord | None, installed: ClusterConfig | None
) -> None:
    """Raise InstallError if the record, the machine's cluster.conf or systemd names another cluster or node."""
    if record is not None and (record.cluster, record.node_id) != (bundle.cluster, bundle.node_id):
        raise _taken(bundle, machine, f"This machine is {record.node_id} of the cluster {record.cluster}")
    if installed is not None and installed.cluster != bundle.cluster:
        raise _taken(bundle, machine, f"{installed.source} belongs to the cluster {installed.cluster}")
    for link in machine.unit_path.parent.glob("*.wants/raftstore@*.service"):
        if link.stem != f"raftstore@{bundle.node_id}":
            raise _taken(bundle, machine, f"This machine has the service {link.stem}")


def check_files(bundle: Bundle, machine: Machine, config: ClusterConfig) -> None:
    """Raise InstallError if the CA, the certificate or any data on the machine belongs to another cluster or node."""
    node = config.node(bundle.node_id)
    if config.ca_path.exists() and not _keys(certificates_in(config.ca_path)) & _keys(_in(bundle, AUTHORITY)):
        raise InstallError(
            f"{config.ca_path} and the bundle have no CA in common, so they belong to two clusters named "
            f"{bundle.cluster}, or the bundle is from before `raftstore cert rotate-ca`. To start over with a new "
            "cluster and give up the old one's clients and data, run `raftstore uninstall` on all its machines, and "
            f"move {machine.directory} and {machine.state_directory} away on each. Only if this is the same cluster, "
            f"and this machine has missed a whole rotation, delete {config.ca_path} and run this again."
        )
    if node.cert.exists():
        if (uris := uris_in(own_certificates(node.cert)[0])) != [node_uri(bundle.cluster, node.id)]:
            raise _taken(
                bundle, machine, f"{node.cert} is the certificate of {', '.join(uris) or 'an unknown subject'}"
            )
    elif other := next((each for each in config.nodes if each.key != node.key and os.path.exists(each.key)), None):
        raise _taken(bundle, machine, f"This machine has {other.key}, the key of {other.id}")
    beside = (path.parent for path in (config.base_dir / config.storage.data_dir).glob(f"*/{FILE_NAME}"))
    for directory in dict.fromkeys((node.data_dir, *(each.data_dir for each in config.nodes), *beside)):
        _check_data(bundle, directory)


def share_authority(one: ClusterConfig, other: ClusterConfig) -> bool:
    """Return whether both files trust one certificate authority, so that they describe the same cluster."""
    return bool(_keys(certificates_in(one.ca_path)) & _keys(certificates_in(other.ca_path)))


def _check_data(bundle: Bundle, directory: Path) -> None:
    with suppress(PermissionError, StorageError):  # The checks of `doctor` report these.
        found = read_identity(OsDisk(), str(directory))
        if found is not None and (found.cluster, found.node_id) != (bundle.cluster, bundle.node_id):
            raise InstallError(
                f"{directory} contains the data of {found.node_id} of the cluster {found.cluster}, and the bundle is "
                f"for {bundle.node_id} of {bundle.cluster}. If that node is gone for good, move its directory away."
            )


def check_data_stays(installed: NodeConfig, wanted: NodeConfig) -> None:
    """Raise InstallError if the node would leave its data behind, and start over with an empty directory."""
    if os.path.exists(installed.data_dir / FILE_NAME) and not os.path.exists(wanted.data_dir / FILE_NAME):
        raise InstallError(
            f"The bundle puts data_dir at {wanted.data_dir}, but the data of {installed.id} is in "
            f"{installed.data_dir}. Stop the node, move that directory, and run this again."
        )


def _taken(bundle: Bundle, machine: Machine, finding: str) -> InstallError:
    return InstallError(
        f"{finding}, and the bundle is for {bundle.node_id} of {bundle.cluster}. To give the machine to that node, "
        f"run `raftstore uninstall`, and move {machine.directory} and the data in {machine.state_directory} away."
    )


def why_older(bundle: Bundle, config: ClusterConfig, record: InstallRecord) -> str | None:
    """Return in what respect the bundle is older than the machine's files, or None.

    The certificates count too, because newer ones may have been copied by hand, or old ones bundled again.
    """
    if bundle.made_ms < record.made_ms:
        return f"it was built on {_time(bundle.made_ms)}, and the installed one on {_time(record.made_ms)}"
    path = config.node(bundle.node_id).cert
    if path.exists() and _is_older(_in(bundle, CERTIFICATE)[0], own_certificates(path)[0]):
        return f"{path} is newer than its certificate"
    if config.ca_path.exists():
        trusted = certificates_in(config.ca_path)
        bundled = _in(bundle, AUTHORITY)
        if any(all(_is_older(ca, dropped) for ca in bundled) for dropped in trusted if dropped not in bundled):
            return f"it lacks the newest CA in {config.ca_path}"
        if any(all(_is_older(added, ca) for ca in trusted) for added in bundled if added not in trusted):
            return f"it would bring an old CA back into {config.ca_path}"
    return None


def _is_older(one: x509.Certificate, other: x509.Certificate) -> bool:
    """Issuers differ in how far they backdate and in how long their certificates last, so both ends must agree."""
    begins_no_later = one.not_valid_before_utc <= other.not_valid_before_utc
    return begins_no_later and one.not_valid_after_utc < other.not_valid_after_utc


def _in(bundle: Bundle, member: str) -> list[x509.Certificate]:
    return x509.load_pem_x509_certificates(bundle.files[member])


def _keys(certificates: list[x509.Certificate]) -> set[bytes]:
    """Return the identifiers of the certificates' keys.

    A CA is still the same one if its certificate is reissued for the same key.
    """
    return {x509.SubjectKeyIdentifier.from_public_key(cert.public_key()).digest for cert in certificates}


def _time(wall_ms: int) -> str:
    return f"{datetime.fromtimestamp(wall_ms // 1000, UTC):%Y-%m-%d at %H:%M:%S} UTC"
