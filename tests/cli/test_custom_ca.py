"""Certificates created with other tools work in all commands, or the error names the cause."""

import shutil
from types import SimpleNamespace

import pytest
from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID

from raftstore.audit.heads import read_heads, sign_head
from raftstore.cli.target import Target
from raftstore.config import ClusterConfig
from raftstore.doctor.certificates import check_certificates
from raftstore.doctor.report import Verdict
from raftstore.manage.certificates import rotation
from raftstore.manage.members.node_files import prepare
from raftstore.members import Member
from raftstore.transport.certs import create_ca
from raftstore.transport.pem import certificates_in
from raftstore.transport.tls import (
    TlsContexts,
    TlsFiles,
    check_files,
    client_context,
    server_context,
    why_refused,
)
from tests.support.authorities import authority, holder
from tests.support.fake_cluster import cli

pytestmark = pytest.mark.real_clock

URI = "raftstore://vpn/vpn-1"


@pytest.fixture
def here(tmp_path, monkeypatch):
    assert cli("init", str(tmp_path), "--nodes", "1").exit_code == 0
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(rotation._Rotation, "_check_nodes", lambda *_: None)  # test_rotate_ca.py has nodes.
    return tmp_path


def files_of(here, name):
    return TlsFiles(here / "ca.pem", here / f"{name}.pem", here / f"{name}.key")


def done(*arguments):
    result = cli(*arguments)
    assert result.exit_code == 0, result.output
    return result.stdout


def verdicts(here):
    config = ClusterConfig.load(here / "cluster.conf")
    return [check.verdict for check in check_certificates(config, config.node("vpn-1"))]


def add_head(here):
    report = SimpleNamespace(cluster="vpn", node="vpn-1", last=9, head=bytes(32))
    with (here / "heads").open("a") as file:
        print(sign_head(report, files_of(here, "vpn-1")), file=file)


def rotate(here):
    for step in (1, 2, 3):
        assert done("cert", "rotate-ca").startswith(f"Step {step} of 3")
        done("config", "check")


@pytest.mark.parametrize("kind", ["rsa", "p384", "ed25519"])
@pytest.mark.parametrize("trusted", ["root", "intermediate", "intermediate root", "root intermediate"])
def test_every_command_works(here, kind, trusted):
    cas = {"root": authority("root", kind)}
    cas["intermediate"] = authority("intermediate", kind, cas["root"])
    signer = cas["root" if trusted == "root" else "intermediate"]
    signer.save(here, "ca")
    first, *others = (cas[name] for name in trusted.split())
    first.save(here, "trusted", *others)
    shutil.move(here / "trusted.pem", here / "ca.pem")
    holder(signer, URI, kind).save(here, "vpn-1")
    done("config", "check")
    assert verdicts(here) == [Verdict.OK, Verdict.OK]
    add_head(here)

    done("cert", "client", "alice")
    node = files_of(here, "vpn-1")
    assert why_refused(node, server_context(node), client_context(files_of(here, "alice"))) is None
    prepare(Target(here / "cluster.conf"), Member("vpn-2", "127.0.0.1:7499"))
    check_files(files_of(here, "vpn-2"), "vpn", "vpn-2")
    done("cert", "renew", "vpn-1")
    done("config", "check")
    add_head(here)

    rotate(here)
    assert len(certificates_in(here / "ca.pem")) == 1
    add_head(here)
    assert len(read_heads(here / "heads", here / "ca.pem", here / "ca-former.pem")) == 3


def test_nodes_may_trust_only_the_root_ca(here):
    root = authority("root")
    intermediate = authority("intermediate", issuer=root)
    intermediate.save(here, "ca", root)
    done("cert", "renew", "vpn-1")
    root.save(here, "ca")
    done("config", "check")
    add_head(here)
    assert len(read_heads(here / "heads", here / "ca.pem")) == 1
    holder(intermediate, URI).save(here, "vpn-1")
    assert "an intermediate CA must follow it" in cli("config", "check").output
    intermediate.save(here, "vpn-1", holder(intermediate, URI))
    assert "put the holder's certificate first" in cli("config", "check").output


def test_a_cluster_moves_to_the_users_ca_and_to_the_next(here):
    root = authority("root")
    first = authority("first", issuer=root)
    second = authority("second", issuer=root)
    first.save(here, "ca-new", root)
    rotate(here)
    assert certificates_in(here / "ca.pem") == [first.cert, root.cert]
    second.save(here, "ca-new", root)
    assert "old certificates would stay valid" in cli("cert", "rotate-ca").stderr
    second.save(here, "ca-new")
    rotate(here)
    assert certificates_in(here / "ca.pem") == [second.cert]
    assert len(certificates_in(here / "ca-former.pem")) == 3


def test_a_file_without_its_last_newline_is_rotated(here):
    (here / "ca.pem").write_text((here / "ca.pem").read_text().rstrip(), encoding="utf-8-sig")
    done("cert", "rotate-ca")
    assert "-----END CERTIFICATE-----\n-----BEGIN" in (here / "ca.pem").read_text()


def test_a_rotation_started_by_an_earlier_release_is_finished(here):
    own = (here / "ca.pem").read_bytes()
    (here / "ca.pem").write_bytes(own + create_ca("vpn").cert_pem)
    assert done("cert", "rotate-ca").startswith("Step 3 of 3")
    assert (here / "ca.pem").read_bytes() == own


def test_a_server_only_certificate_is_reported(here, caplog):
    """Many CAs issue these by default. Other nodes would reject every connection from this node."""
    root = authority("root")
    root.save(here, "ca")
    holder(root, URI, "p384", x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH])).save(here, "vpn-1")
    result = cli("config", "check")
    assert result.exit_code != 0 and "a node needs serverAuth and clientAuth" in result.output
    assert verdicts(here) == [Verdict.OK, Verdict.PROBLEM]
    TlsContexts(files_of(here, "vpn-1"), "vpn", "vpn-1")
    assert "a node needs serverAuth and clientAuth" in caplog.text


def test_a_weak_key_and_an_invalid_ca_are_reported(here):
    root = authority("root")
    root.save(here, "ca")
    holder(root, URI, "weak").save(here, "vpn-1")
    assert "RSA needs 2,048 bits" in cli("config", "check").output
    holder(root, URI).save(here, "ca")
    assert "is not a CA, so it cannot issue certificates" in cli("cert", "client", "alice").stderr
