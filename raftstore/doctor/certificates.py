"""Checks the certificate of a node, its key, and the certificate authority."""

import os
from collections.abc import Iterator
from datetime import UTC, datetime

from raftstore.config import ClusterConfig, NodeConfig
from raftstore.doctor.report import AS_ROOT, Check, Verdict
from raftstore.errors import TransportError
from raftstore.system.shell import shell_command
from raftstore.transport.certs import read_revoked, revoked_path
from raftstore.transport.key_modes import advice_on_mode
from raftstore.transport.lifetimes import format_time
from raftstore.transport.revocations import why_revoked
from raftstore.transport.tls import (
    TlsFiles,
    certificates_in,
    check_contents,
    client_context,
    server_context,
    why_refused,
)


def check_certificates(config: ClusterConfig, node: NodeConfig) -> Iterator[Check]:
    """Check the files as a node does at startup. A user who cannot read the key still gets the other checks."""
    files = TlsFiles(config.ca_path, node.cert, node.key)
    for path in (files.ca, files.cert, revoked_path(files.ca)):
        if _is_denied(path):
            yield Check("certificate", Verdict.UNCHECKED, f"this user cannot read {path}", AS_ROOT)
            return
    certificate = check_certificate(config, node)
    yield certificate
    if certificate.verdict is not Verdict.PROBLEM:
        yield _check_key(files)


def check_certificate(config: ClusterConfig, node: NodeConfig) -> Check:
    """Check whether other nodes accept the node's certificate."""
    now = datetime.now(UTC)
    renewal = shell_command("raftstore cert renew", node.id)
    renew = f"Run `{renewal}` where ca.key is, and copy the files here."
    try:
        checked = check_contents(TlsFiles(config.ca_path, node.cert, node.key), config.cluster, node.id, now)
        certificate = certificates_in(node.cert)[0]
        revoked_before = read_revoked(config.ca_path).get(node.id, 0)
    except TransportError as problem:
        remedy = f"Copy {config.ca_path.name}, {node.cert.name} and {node.key.name} from where ca.key is."
        return Check("certificate", Verdict.PROBLEM, str(problem), "" if os.path.exists(node.cert) else remedy)
    if (start := certificate.not_valid_before_utc.timestamp()) < revoked_before:
        why = why_revoked(node.id, start, revoked_before, renewal)
        return Check("certificate", Verdict.PROBLEM, f"{node.cert} is revoked: {why}", renew)
    if now < checked.renew_at:
        return Check("certificate", Verdict.OK, f"{node.cert} is valid until {format_time(checked.end)}")
    if now >= checked.authority_renew_at:
        detail = f"{config.ca_path} expires on {format_time(checked.authority_end)}"
        return Check("certificate", Verdict.WARNING, detail, "Run `raftstore cert rotate-ca` where ca.key is.")
    return Check("certificate", Verdict.WARNING, f"{node.cert} expires on {format_time(checked.end)}", renew)


def _check_key(files: TlsFiles) -> Check:
    if _is_denied(files.key):
        return Check("key", Verdict.UNCHECKED, f"this user cannot read {files.key}", AS_ROOT)
    try:
        refusal = why_refused(files, server_context(files), client_context(files))
    except TransportError as problem:
        return Check("key", Verdict.PROBLEM, str(problem), "Copy the key that matches the certificate.")
    if refusal:
        return Check("key", Verdict.PROBLEM, refusal, "Reissue the certificate.")
    if advice := advice_on_mode(files.key):
        return Check("key", Verdict.WARNING, f"other users can read {files.key}", advice)
    return Check("key", Verdict.OK, f"{files.key} matches the certificate")


def _is_denied(path: str | os.PathLike[str]) -> bool:
    try:
        with open(path, "rb"):
            return False
    except OSError as problem:
        return isinstance(problem, PermissionError)
