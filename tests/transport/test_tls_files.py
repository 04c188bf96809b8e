"""Certificates: each is made for one purpose, and an error about an unusable file says what to do."""

import logging
import math
import os
import re
import ssl
import stat
import threading
import time
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, Encoding, PrivateFormat
from cryptography.hazmat.primitives.serialization import load_pem_private_key as load_key

from raftstore.errors import TransportError
from raftstore.testing.waiting import PATIENCE_S, wait_until
from raftstore.transport import certs, revocations
from raftstore.transport.certs import OPERATOR, READ, Issued, create_ca, issue_client, issue_node, read_revoked
from raftstore.transport.tls import (
    NoAccess,
    TlsContexts,
    TlsFiles,
    check_files,
    client_context,
    renewal_of,
    server_context,
)
from tests.support.links import CLUSTER, Pki

BEGAN = {"notBefore": "Dec 20 10:00:00 2026 GMT", "notAfter": "Dec 20 10:00:00 2126 GMT"}
NOBODY = None


def problem(files: TlsFiles, node_id: str = "vpn-1", *, now: datetime | None = None) -> str:
    with pytest.raises(TransportError) as caught:
        check_files(files, CLUSTER, node_id, now=now)
    text = str(caught.value)
    assert "\n" not in text
    return text


def test_keys_are_private_and_never_overwritten(tmp_path: Path) -> None:
    """Only its owner can read a key file. Writing replaces an existing file only on request."""
    issued = create_ca(CLUSTER)
    issued.write(tmp_path / "ca.pem", tmp_path / "ca.key")
    assert stat.S_IMODE(os.stat(tmp_path / "ca.key").st_mode) == 0o600
    with pytest.raises(FileExistsError):
        create_ca(CLUSTER).write(tmp_path / "other.pem", tmp_path / "ca.key")
    assert not (tmp_path / "other.pem").exists()
    assert Issued.read(tmp_path / "ca.pem", tmp_path / "ca.key") == issued
    assert sorted(os.listdir(tmp_path)) == ["ca.key", "ca.pem"]


def test_a_node_certificate_names_one_node_for_ten_years() -> None:
    """Links and API rely on these names and dates."""
    now = datetime(2030, 1, 1, tzinfo=UTC)
    ca = create_ca(CLUSTER, now=now)
    issued = issue_node(ca, CLUSTER, "vpn-1", ["vpn-1.example.net", "10.0.0.1", "::1"], now=now)
    cert = x509.load_pem_x509_certificate(issued.cert_pem)
    names = cert.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert names.get_values_for_type(x509.UniformResourceIdentifier) == [f"raftstore://{CLUSTER}/vpn-1"]
    assert names.get_values_for_type(x509.DNSName) == ["vpn-1.example.net"]
    assert [str(ip) for ip in names.get_values_for_type(x509.IPAddress)] == ["10.0.0.1", "::1"]
    assert cert.not_valid_after_utc == now + timedelta(days=3_650)
    assert cert.not_valid_before_utc < now - timedelta(days=1)
    assert not cert.extensions.get_extension_for_class(x509.BasicConstraints).value.ca


def test_a_ca_with_another_key_is_refused() -> None:
    """A certificate authority cannot issue anything with the key of another one."""
    mixed = Issued(create_ca(CLUSTER).cert_pem, create_ca(CLUSTER).key_pem)
    with pytest.raises(TransportError, match="does not match"):
        issue_node(mixed, CLUSTER, "vpn-1")


def test_contexts_speak_tls_1_3_only_and_ask_for_a_certificate(pki: Pki) -> None:
    """Both sides demand TLS 1.3 and a certificate."""
    for context in (server_context(pki.node("vpn-1")), client_context(pki.node("vpn-1"))):
        assert context.minimum_version == context.maximum_version == ssl.TLSVersion.TLSv1_3
        assert context.verify_mode == ssl.CERT_REQUIRED
        assert len(context.get_ca_certs()) == 1


def test_a_missing_file_is_named_with_its_absolute_path(
    pki: Pki, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    good = pki.node("vpn-1")
    monkeypatch.chdir(tmp_path)
    assert f"{tmp_path}/none.pem: no such file" in problem(TlsFiles(Path("none.pem"), good.cert, good.key))


def test_each_unusable_file_is_named_with_its_remedy(pki: Pki, tmp_path: Path) -> None:
    """Each error is one line that names the file and says what is wrong with it."""
    good = pki.node("vpn-1")
    bad = tmp_path / "bad.pem"
    bad.write_text("nothing")
    missing = problem(TlsFiles(tmp_path / "none.pem", good.cert, good.key))
    assert re.search(r"none\.pem: no such file .*raftstore init", missing)
    assert "bad.pem: this file contains no PEM certificate" in problem(TlsFiles(bad, good.cert, good.key))
    assert "bad.pem: this file must contain the private key of" in problem(TlsFiles(good.ca, good.cert, bad))
    assert "vpn-2.key: this file must contain the private key of" in problem(
        TlsFiles(good.ca, good.cert, pki.node("vpn-2").key)
    )
    assert "vpn-2.pem: this certificate names raftstore://test/vpn-2, not raftstore://test/vpn-1" in problem(
        pki.node("vpn-2")
    )
    foreign = Pki(tmp_path / "foreign")
    assert "not signed by" in problem(TlsFiles(foreign.files("x").ca, good.cert, good.key))
    client = pki.put("operator", issue_client(pki.ca, CLUSTER, "operator", OPERATOR))
    assert "names raftstore-client://test/operator" in problem(client)
    expired = pki.put("old", issue_node(pki.ca, CLUSTER, "vpn-1", now=datetime.now(UTC) - timedelta(days=3_651)))
    assert re.search(r"old\.pem: this certificate expired on 20\d\d-", problem(expired))
    assert "set this machine's clock" in problem(good, now=datetime.now(UTC) - timedelta(days=9))
    key = load_key(Path(good.key).read_bytes(), None)
    bad.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(b"secret")))
    assert "without a passphrase" in problem(TlsFiles(good.ca, good.cert, bad))


def test_a_clock_set_back_by_a_day_accepts_a_certificate_made_today(pki: Pki) -> None:
    """So a wall clock that is a day behind keeps no node out of its cluster."""
    check_files(pki.node("vpn-1"), CLUSTER, "vpn-1", now=datetime.now(UTC) - timedelta(days=1))


def test_a_certificate_near_expiry_is_reported(pki: Pki, caplog: pytest.LogCaptureFixture) -> None:
    """A month before a certificate expires, the log asks for a new one."""
    check_files(pki.node("vpn-1"), CLUSTER, "vpn-1", now=datetime.now(UTC) + timedelta(days=3_610))
    assert caplog.text == ""
    check_files(pki.node("vpn-1"), CLUSTER, "vpn-1", now=datetime.now(UTC) + timedelta(days=3_630))
    assert "vpn-1.pem: this certificate expires on" in caplog.text


@pytest.mark.parametrize(("hours_left", "warns"), [(23, False), (3, False), (2, True)])
def test_a_certificate_of_one_day_is_due_in_its_last_tenth(
    pki: Pki, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, hours_left: int, warns: bool
) -> None:
    monkeypatch.setattr(certs, "LEAF_LIFE", timedelta(days=1))
    monkeypatch.setattr(certs, "BACKDATE", timedelta(0))
    now = datetime.now(UTC)
    files = pki.put("daily", issue_node(pki.ca, CLUSTER, "vpn-1", now=now))
    checked = check_files(files, CLUSTER, "vpn-1", now=now + timedelta(hours=24 - hours_left))
    assert ("expires on" in caplog.text) is warns
    assert checked.end - checked.renew_at == timedelta(hours=2.4)


def test_a_running_node_checks_a_short_lived_certificate_when_it_is_due(
    pki: Pki, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A daily check would miss the hours in which the warning helps."""
    monkeypatch.setattr(certs, "LEAF_LIFE", timedelta(hours=10))
    monkeypatch.setattr(certs, "BACKDATE", timedelta(0))
    contexts = TlsContexts(pki.put("hourly", issue_node(pki.ca, CLUSTER, "vpn-1")), CLUSTER, "vpn-1")
    first = contexts.server()
    began = time.time()
    monkeypatch.setattr(time, "time", lambda: began + 8.9 * 3_600)
    assert contexts.server() is first
    monkeypatch.setattr(time, "time", lambda: began + 9.1 * 3_600)
    assert contexts.server() is not first


def test_a_reload_reads_files_that_look_unchanged_once(pki: Pki) -> None:
    contexts = TlsContexts(pki.node("vpn-1"), CLUSTER, "vpn-1")
    first = contexts.server()
    contexts.request_reload()
    second = contexts.server()
    assert second is not first and contexts.server() is second


def test_the_advice_for_the_next_certificate_keeps_name_and_role(pki: Pki) -> None:
    """Without the role, an operator who followed the advice would get read-only access."""
    issued = {
        "client alice new/ --role operator": issue_client(pki.ca, CLUSTER, "alice", OPERATOR),
        "client radius new/ --role gateway --node vpn-2": issue_client(pki.ca, CLUSTER, "radius", "gateway", "vpn-2"),
        "renew vpn-1": issue_node(pki.ca, CLUSTER, "vpn-1"),
    }
    for command, made in issued.items():
        assert renewal_of(x509.load_pem_x509_certificate(made.cert_pem)) == command


def test_a_key_that_others_can_read_is_reported(pki: Pki, caplog: pytest.LogCaptureFixture) -> None:
    """The node uses the key, but logs a warning."""
    files = pki.put("loose", issue_node(pki.ca, CLUSTER, "vpn-1"))
    os.chmod(files.key, 0o644)
    check_files(files, CLUSTER, "vpn-1")
    assert "chmod 600" in caplog.text


@pytest.mark.parametrize(
    ("mode", "is_owner", "is_read_only", "advice"),
    [
        (0o440, False, False, None),  # The node reads the key through its group.
        (0o440, True, True, None),
        (0o440, True, False, "chmod 600"),
        (0o660, False, False, "chmod 600"),
        (0o444, False, True, "ount it with mode 0400 or 0440"),
    ],
)
def test_a_key_may_be_shared_with_a_group_as_containers_do(
    pki: Pki,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    mode: int,
    is_owner: bool,
    is_read_only: bool,
    advice: str | None,
) -> None:
    files = pki.put("mounted", issue_node(pki.ca, CLUSTER, "vpn-1"))
    os.chmod(files.key, mode)
    user = os.geteuid() + (not is_owner)
    monkeypatch.setattr(os, "geteuid", lambda: user)
    monkeypatch.setattr(os, "statvfs", lambda path: SimpleNamespace(f_flag=os.ST_RDONLY * is_read_only))
    check_files(files, CLUSTER, "vpn-1")
    assert caplog.text == "" if advice is None else advice in caplog.text


def test_changed_files_are_read_again_and_bad_ones_ignored(pki: Pki, caplog: pytest.LogCaptureFixture) -> None:
    """The next connection uses renewed files. If they are broken, the node logs that once and keeps the old ones."""
    caplog.set_level(logging.INFO)
    files = pki.put("renewed", issue_node(pki.ca, CLUSTER, "vpn-1"))
    contexts = TlsContexts(files, CLUSTER, "vpn-1")
    first = contexts.server()
    assert contexts.server() is first
    Path(files.cert).write_text("half a certi")
    assert contexts.server() is first
    assert contexts.server() is first
    assert caplog.text.count("cannot be used, so the previous ones stay") == 1
    pki.put("renewed", issue_node(pki.ca, CLUSTER, "vpn-1"))
    assert contexts.server() is not first
    assert "have changed and were reloaded" in caplog.text


def test_files_that_cannot_be_used_yet_are_tried_again(pki: Pki, monkeypatch: pytest.MonkeyPatch) -> None:
    """After a revocation a new certificate is valid only from that moment on, and this clock may be behind."""
    now, soon = datetime.now(UTC), timedelta(minutes=1)
    files = pki.put("renewed", issue_node(pki.ca, CLUSTER, "vpn-1"))
    contexts = TlsContexts(files, CLUSTER, "vpn-1")
    first = contexts.server()
    revoked = replace(pki.ca, revoked={"vpn-1": (now + soon).timestamp()})
    pki.put("renewed", issue_node(revoked, CLUSTER, "vpn-1"))
    assert contexts.server() is first

    class Later(datetime):
        @classmethod
        def now(cls, tz: Any = None) -> Later:
            return cls.fromtimestamp((now + 2 * soon).timestamp(), tz)

    monkeypatch.setattr("raftstore.transport.tls.datetime", Later)
    monkeypatch.setattr(time, "time", lambda: (now + 2 * soon).timestamp())
    assert contexts.server() is not first


@pytest.mark.parametrize(
    ("uris", "user"),
    [
        (["raftstore-client://test/alice/operator"], ("alice", "operator", None)),
        (["raftstore-client://test/alice/read"], ("alice", "read", None)),
        (["raftstore-client://test/alice/gateway/vpn-2"], ("alice", "gateway", "vpn-2")),
        (["raftstore://test/vpn-2"], ("node:vpn-2", "gateway", "vpn-2")),
        # Everything else gives no access: no role, another cluster, an unknown role, two URIs, and none.
        (["raftstore-client://test/alice"], NOBODY),
        (["raftstore-client://prod/alice/operator"], NOBODY),
        (["raftstore://prod/vpn-2"], NOBODY),
        (["raftstore-client://test/alice/root"], NOBODY),
        (["raftstore-client://test/alice/gateway"], NOBODY),
        (["raftstore-client://test/alice/operator/read"], NOBODY),
        (["raftstore-client://test/alice/operator", "https://example.com"], NOBODY),
        ([], NOBODY),
    ],
)
def test_the_uri_of_a_certificate_says_what_its_holder_may_do(pki: Pki, uris: list[str], user: Any) -> None:
    """The certificate may come from openssl, so nothing but the URI counts."""

    class Shown:
        def getpeercert(self) -> dict[str, Any]:
            names = tuple(("URI", uri) for uri in uris)
            return {"subject": ((("commonName", "operator"),),), "subjectAltName": (("DNS", "vpn-1"), *names)} | BEGAN

        def get_verified_chain(self) -> list[bytes]:
            return [ssl.PEM_cert_to_DER_cert(pki.ca.cert_pem.decode())]

    found = TlsContexts(pki.node("vpn-1"), CLUSTER, "vpn-1").user(Shown())  # type: ignore[arg-type]
    assert isinstance(found, NoAccess) if user is NOBODY else found == user


def test_a_name_cannot_imply_a_role(pki: Pki) -> None:
    """A name with a slash could otherwise end in the word operator."""
    for name in ("alice/operator", "alice/gateway", "alice smith", "", "a" * 65):
        with pytest.raises(TransportError, match="a name in a certificate must be"):
            issue_client(pki.ca, CLUSTER, name, READ)


@pytest.mark.parametrize(
    ("line", "before"),
    [
        ("alice 2026-12-22T10:00:00Z", 1_797_933_600),
        ("  alice   2026-12-22T11:00:00+01:00 # lost in a train", 1_797_933_600),
        ("alice 2026-12-22T10:00", 1_797_933_600),
        ("alice 2026-12-22", 1_797_897_600),
        # If the time cannot be parsed, every certificate with that name is refused.
        ("alice", math.inf),
        ("alice yesterday", math.inf),
        ("alice 2026-12-22\nalice\nalice 2026-12-23", math.inf),
        ("# alice", None),
        ("", None),
    ],
)
def test_a_line_revokes_what_is_older_than_its_time(tmp_path: Path, line: str, before: float | None) -> None:
    """Users write these lines too. A time without a zone is in UTC."""
    (tmp_path / "revoked").write_text(f"\n{line}\nbob 2020-01-01\n")
    assert read_revoked(tmp_path / "ca.pem").get("alice") == before


def test_a_name_that_is_revoked_for_years_to_come_gets_no_certificate(pki: Pki) -> None:
    """It would expire before it became valid."""
    with pytest.raises(TransportError, match="all certificates with this name are revoked"):
        issue_node(replace(pki.ca, revoked={"vpn-1": time.time() + 1e9}), CLUSTER, "vpn-1")


def test_a_list_that_cannot_be_read_is_named(pki: Pki, caplog: pytest.LogCaptureFixture) -> None:
    """A node does not start without it, because it might accept a stolen key. A running node keeps the old list."""
    files = pki.node("vpn-1")
    contexts = TlsContexts(files, CLUSTER, "vpn-1")
    broken = Path(files.ca).with_name("revoked")
    broken.mkdir()
    with pytest.raises(TransportError, match="revoked: this list cannot be read"):
        TlsContexts(files, CLUSTER, "vpn-1")
    contexts.look_again()
    assert "revoked: this list cannot be read" in caplog.text
    broken.rmdir()


def test_a_revocation_counts_although_another_file_cannot_be_used(tmp_path: Path) -> None:
    """After a theft an operator replaces several files, and may be interrupted."""
    files = Pki(tmp_path).node("vpn-1")
    contexts = TlsContexts(files, CLUSTER, "vpn-1")
    Path(files.key).write_text("half a k")
    Path(files.ca).with_name("revoked").write_text("alice\n")
    contexts.look_again()
    assert list(contexts.revocations.before) == ["alice"]


def test_a_list_that_is_edited_in_place_and_keeps_its_size_is_read_again(tmp_path: Path) -> None:
    """That happens when a name or a time is corrected."""
    files = Pki(tmp_path).node("vpn-1")
    listed = Path(files.ca).with_name("revoked")
    listed.write_text("alise\n")
    os.utime(listed, (0, 0))  # Otherwise both writes may fall into one tick of the file system's clock.
    contexts = TlsContexts(files, CLUSTER, "vpn-1")
    listed.write_text("alice\n")
    contexts.look_again()
    assert list(contexts.revocations.before) == ["alice"]


def test_a_long_list_is_read_while_the_node_keeps_running(pki: Pki, monkeypatch: pytest.MonkeyPatch) -> None:
    """It may take longer than a lease. The previous list applies meanwhile, and a change in that time is not missed."""
    files = pki.node("vpn-1")
    listed = Path(files.ca).with_name("revoked")
    listed.write_text("alice\n")
    contexts = TlsContexts(files, CLUSTER, "vpn-1")
    may_end = threading.Event()
    take_lines = revocations._take_lines

    def slowly(*arguments: Any) -> None:
        assert threading.current_thread() is not threading.main_thread()
        assert may_end.wait(PATIENCE_S)
        take_lines(*arguments)

    monkeypatch.setattr(revocations, "_take_lines", slowly)
    for name in ("bob", "carol"):
        listed.write_text("# a remark\n" * 1_000 + name)
        seen = contexts.look_again()
        assert list(contexts.revocations.before) == ["alice"]
    may_end.set()
    looks = [seen]

    def knows_carol() -> bool:
        looks.append(contexts.look_again())
        return "carol" in contexts.revocations.before

    wait_until(knows_carol)
    assert looks[-1] != looks[-2]  # So the open connections are checked again.
    listed.unlink()


def test_the_log_warns_once_a_day_that_a_certificate_expires(
    pki: Pki, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Warnings start 30 days before expiry, so that a node that runs for years causes no surprise."""
    past = datetime.now(UTC) - timedelta(days=3_621)
    contexts = TlsContexts(pki.put("old", issue_node(pki.ca, CLUSTER, "vpn-1", now=past)), CLUSTER, "vpn-1")
    began = time.time()
    for hours in range(50):
        monkeypatch.setattr(time, "time", lambda h=hours: began + 3_600 * h)
        contexts.look_again()
        contexts.look_again()
    assert [message.partition(": ")[2][:27] for message in caplog.messages] == ["this certificate expires on"] * 3
    assert contexts.checked.end.date() == (past + timedelta(days=3_650)).date()
