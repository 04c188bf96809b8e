"""Writes the nodes' bundles next to cluster.conf, and keeps them in sync with the files that they contain."""

import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from raftstore.config import ClusterConfig
from raftstore.config.file import ConfigFile
from raftstore.errors import RaftstoreError
from raftstore.manage.bundles.file_format import (
    AUTHORITY,
    CERTIFICATE,
    CONFIG,
    KEY,
    REVOKED,
    SERVER_KEY,
    Bundle,
    pack,
    read_bundle,
)
from raftstore.manage.errors import ProcedureError
from raftstore.manage.starting import has_own_machine
from raftstore.members import WITNESS
from raftstore.system.atomic_files import write_atomically
from raftstore.system.foreign_links import copying, remove_file
from raftstore.system.shell import quoted, shell_command
from raftstore.system.text_files import as_bytes, expanded
from raftstore.transport.certs import node_uri
from raftstore.transport.pem import certificates_in, foreign_key, key_block_in, pem_of, signing_key
from raftstore.transport.revocations import read_lines_of_list
from raftstore.transport.signatures import belongs_to
from raftstore.transport.tls import own_certificates, uris_in
from raftstore.wireguard.clients.keys import read_key

ENDING = ".bundle"


def bundle_path(config: ClusterConfig, node_id: str) -> Path:
    """Return where the bundle of a node is written, as people would type it."""
    return Path(config.source).with_name(node_id + ENDING)


def how_to_install(config: ClusterConfig, node_id: str) -> str:
    """Return the command that copies a node's bundle to its machine and installs it.

    That machine decides whether to use `sudo`, because other users need it, and one with only root may lack it.
    `env` comes first because fish, as a login shell, refuses a command that begins with a substitution.
    """
    path = quoted(bundle_path(config, node_id))
    return f"ssh {quoted(config.node(node_id).peer.host)} env '$(command -v sudo)' raftstore install - < {path}"


@copying()
def write_bundle(config_path: Path, node_id: str) -> Path:
    """Write the bundle of a node next to cluster.conf, from the current files, and return its path.

    It needs the node's certificate and key, but not the CA's key. An up-to-date bundle is left unchanged.
    """
    config = ClusterConfig.load(config_path)
    path = bundle_path(config, node_id)
    bundle = _collect(config, node_id)
    previous = _existing(expanded(path))
    if bundle != previous:
        made_ms = max(bundle.made_ms, 0 if previous is None else previous.made_ms + 1)  # The clock may have gone back.
        write_atomically(expanded(path), pack(replace(bundle, made_ms=made_ms)), 0o600)
    return path


def offer_bundle(config_path: Path, node_id: str) -> str | None:
    """Write the bundle of a node that has its own machine or a bundle, and return the command that installs it.

    Returns None for other nodes, and if a file is missing here. Then the operator copies single files.
    """
    with suppress(RaftstoreError, OSError):
        config = ClusterConfig.load(config_path)
        if has_own_machine(config, node_id) or expanded(bundle_path(config, node_id)).exists():
            write_bundle(config_path, node_id)
            return how_to_install(config, node_id)
    return None


def stale_bundles(config: ClusterConfig) -> list[str]:
    """Return the nodes whose bundles next to cluster.conf differ from the files there."""
    return [bundle.node_id for bundle in _beside(config) if _is_stale(config, bundle)]


def refresh_bundles(config_path: Path) -> str:
    """Rebuild stale bundles, and delete those of removed nodes. Returns a sentence about it, or an empty string.

    Procedures call this after they have changed a file, when their real work is done, so it never raises.
    """
    try:
        config = ClusterConfig.load(config_path)
        stale = stale_bundles(config)
        for node_id in stale:
            if node_id in config.node_ids:
                write_bundle(config_path, node_id)
            else:
                remove_file(expanded(bundle_path(config, node_id)))
    except (RaftstoreError, OSError) as problem:
        return f"The bundles here are out of date ({problem}). Fix that, and run: raftstore bundle"
    names = ", ".join(node_id + ENDING for node_id in stale if node_id in config.node_ids)
    return names and f"Rebuilt these bundles. Run `raftstore install` with each on its machine: {names}."


def _collect(config: ClusterConfig, node_id: str) -> Bundle:
    """Certificates and keys are extracted from their files, which may also contain others, such as the CA's key."""
    node = config.node(node_id)
    certificates = own_certificates(node.cert)
    if uris_in(certificates[0]) != [node_uri(config.cluster, node_id)]:
        renewal = shell_command("raftstore cert renew", node_id)
        raise ProcedureError(f"{node.cert} is not the certificate of {node_id}. Run: {renewal}")
    key = key_block_in(node.key, node.cert)
    if not belongs_to(signing_key(key), certificates[0]):
        raise foreign_key(node.key, node.cert)
    files = {
        CONFIG: ConfigFile.read(config.source).saved.data,
        AUTHORITY: pem_of(certificates_in(config.ca_path)),
        CERTIFICATE: pem_of(certificates),
        KEY: key.pem(),
    }
    if revoked := read_lines_of_list(config.ca_path):
        files[REVOKED] = as_bytes("".join(f"{line}\n" for line in revoked))
    if config.wireguard is not None and node.role != WITNESS:
        files[SERVER_KEY] = f"{read_key(config.wireguard.key)}\n".encode()
    return Bundle(config.cluster, node_id, time.time_ns() // 1_000_000, files)


def _existing(path: Path) -> Bundle | None:
    with suppress(RaftstoreError, OSError):
        return read_bundle(path)
    return None


def _beside(config: ClusterConfig) -> Iterator[Bundle]:
    """Yield the bundles that were written for this cluster.conf. Copies under other names are ignored."""
    for path in sorted(config.base_dir.glob(f"*{ENDING}")):
        bundle = _existing(path)
        if bundle is not None and (bundle.cluster, bundle.node_id) == (config.cluster, path.stem):
            yield bundle


def _is_stale(config: ClusterConfig, bundle: Bundle) -> bool:
    try:
        return bundle != _collect(config, bundle.node_id)
    except RaftstoreError, OSError:
        return True
