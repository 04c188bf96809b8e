"""The hook judges revocation lists as OpenSSL does. Each case asks both, with OpenSSL inside a real OpenVPN."""

import os
import re
from collections.abc import Iterator
from typing import NamedTuple

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509 import ReasonFlags

from raftstore.hook import watch
from raftstore.hook.instances import parse_instances, parse_login
from raftstore.system.programs import run
from tests.examples import openvpn_fakes
from tests.examples.openvpn_lone import FILES, LISTED, ROOT, Gateway, inline, lone_gateway
from tests.examples.openvpn_pki import EXPIRED, VALID, Identity, day, issue

pytestmark = pytest.mark.real_clock

OTHER = issue("Zoë CA")
NAMESAKE = issue("root CA")  # with another key
MIDDLE = issue("middle CA", ROOT)
PLACE = [x509.UniformResourceIdentifier("http://localhost/part-1.crl")]
CLIENTS = {
    "alice": issue("alice", ROOT, serial=0x0A01),
    "bob": issue("bob", ROOT, serial=0x80),
    "carol": issue("carol", ROOT),
    "of other": issue("dave", OTHER, serial=0x0A01),
    "of middle": issue("frank", MIDDLE, serial=0x0A01),
}
ALICE, BOB, CAROL = CLIENTS["alice"], CLIENTS["bob"], CLIENTS["carol"]
UNKNOWN = x509.UnrecognizedExtension(x509.ObjectIdentifier("1.3.6.1.4.1.32473.1"), b"\x05\x00")


def listing(
    *revoked: Identity,
    by: Identity = ROOT,
    since: int = -5,
    until: int = VALID,
    reason: ReasonFlags = ReasonFlags.key_compromise,
    critical: x509.ExtensionType | None = None,
    authority: x509.AuthorityKeyIdentifier | None = None,
    issuer: str | None = None,
    strangers: int = 0,
) -> str:
    name = x509.Name.from_rfc4514_string(issuer) if issuer else by.certificate.subject
    serials = [*range(1 << 20, (1 << 20) + strangers), *(each.certificate.serial_number for each in revoked)]
    why = x509.CRLReason(reason)
    entries = [x509.RevokedCertificateBuilder(serial, day(-9)).add_extension(why, False).build() for serial in serials]
    builder = x509.CertificateRevocationListBuilder(name, day(since), day(until), [], entries)
    builder = builder.add_extension(authority or key_of(by), False).add_extension(x509.CRLNumber(100 + since), False)
    if critical is not None:
        builder = builder.add_extension(critical, True)
    return builder.sign(by.key, hashes.SHA256()).public_bytes(Encoding.PEM).decode()


def key_of(authority: Identity, serial: int | None = None) -> x509.AuthorityKeyIdentifier:
    key = x509.SubjectKeyIdentifier.from_public_key(authority.key.public_key()).digest
    names = [x509.DirectoryName(authority.certificate.issuer)] if serial else None
    return x509.AuthorityKeyIdentifier(key, names, serial)


def scope(place=None, *, users=False, authorities=False, reasons=None, indirect=False) -> x509.IssuingDistributionPoint:
    return x509.IssuingDistributionPoint(place, None, users, authorities, reasons, indirect, False)


def damaged(text: str) -> str:
    first, _, *rest = text.splitlines(keepends=True)
    return "".join([first, *rest])


DELTA = x509.DeltaCRLIndicator(95)
HELD = listing(ALICE, reason=ReasonFlags.certificate_hold)
OF_ALICE, OF_BOB = listing(ALICE), listing(BOB, since=-4)
FORGED = listing(ALICE, by=NAMESAKE, authority=key_of(ROOT))
WITHOUT_CRL_SIGN = issue("root CA", key=ROOT.key, extension=x509.KeyUsage(*[False] * 5, True, *[False] * 3))
HASH = "HASH"  # stands for the hash of the root's name
IN_CAPATH = f"{FILES}capath more"
IN_DIRECTORY = f"{FILES}crl-verify lists dir"
NO_LIST = "crl.pem has no complete revocation list"


class Case(NamedTuple):
    lists: str | bytes
    revoked: str = ""  # the clients that OpenSSL finds revoked
    why_nobody: str = ""  # what the hook says if no client can pass
    ca: str = ROOT.pem
    others: str = ""  # the clients that are tried besides alice, bob and carol
    lines: str = LISTED
    files: dict[str, str] = {}  # noqa: RUF012 - nothing changes it


CASES = {
    # The file
    "no entries": Case(listing()),
    "leading zero": Case(OF_ALICE, "alice"),
    "highest bit": Case(OF_BOB, "bob"),
    "long serial": Case(listing(CAROL), "carol"),
    "large": Case(listing(ALICE, strangers=20_000), "alice"),
    "Windows": Case("\ufeff" + OF_ALICE.replace("\n", "\r\n"), "alice"),
    "two from Windows": Case(f"\ufeff{OF_ALICE}\ufeff{OF_BOB}".replace("\n", "\r\n"), "bob"),
    "trailing spaces": Case(OF_ALICE.replace("\n", " \n"), "alice"),
    "no last newline": Case(OF_ALICE.rstrip(), "alice"),
    "text around": Case(f"Issuer: CN=root CA\n{ROOT.pem}{OF_ALICE}    Serial Number: 80\n", "alice"),
    "inline": Case("", "alice", lines=FILES + inline(crl_verify=OF_ALICE)),
    "empty": Case("", why_nobody=NO_LIST),
    "garbage": Case("<html>404</html>\n", why_nobody=NO_LIST),
    "DER": Case(x509.load_pem_x509_crl(OF_ALICE.encode()).public_bytes(Encoding.DER), why_nobody=NO_LIST),
    "UTF-16": Case(OF_ALICE.encode("utf-16"), why_nobody=NO_LIST),
    "a certificate": Case(ROOT.pem, why_nobody=NO_LIST),
    "indented": Case(re.sub("(?m)^", "  ", OF_ALICE), why_nobody=NO_LIST),
    "cut off": Case(OF_ALICE[:100], why_nobody=NO_LIST),
    "joined without a newline": Case(OF_ALICE.rstrip() + OF_BOB, why_nobody=NO_LIST),
    "first damaged": Case(damaged(OF_ALICE) + OF_BOB, why_nobody=NO_LIST),
    "second damaged": Case(OF_ALICE + damaged(OF_BOB) + OF_BOB, "alice"),
    "expired before a damaged one": Case(listing(until=EXPIRED) + damaged(OF_BOB), why_nobody="crl.pem expired"),
    # Which list counts
    "later last": Case(OF_ALICE + OF_BOB, "bob"),
    "later first": Case(OF_BOB + OF_ALICE, "bob"),
    "later expired": Case(OF_ALICE + listing(BOB, since=-4, until=EXPIRED), "alice"),
    "later not yet valid": Case(OF_ALICE + listing(BOB, since=1), "alice"),
    "later not understood": Case(OF_ALICE + listing(BOB, since=-4, critical=UNKNOWN), "alice"),
    "hold": Case(HELD, "alice"),
    "hold left out later": Case(HELD + listing(since=-4)),
    "hold removed": Case(HELD + listing(ALICE, since=-4, reason=ReasonFlags.remove_from_crl, critical=DELTA)),
    "removed in a full list": Case(listing(ALICE, reason=ReasonFlags.remove_from_crl)),
    "delta alone": Case(listing(BOB, critical=DELTA), "bob"),
    "later delta": Case(OF_ALICE + listing(BOB, since=-4, critical=DELTA), "bob"),
    "earlier delta": Case(OF_ALICE + listing(BOB, since=-6, critical=DELTA), "alice"),
    "indirect": Case(listing(ALICE, critical=scope(indirect=True))),
    "some reasons": Case(listing(ALICE, critical=scope(reasons=frozenset([ReasonFlags.key_compromise])))),
    "users and authorities": Case(
        listing(ALICE, critical=scope(users=True)) + listing(since=-4, critical=scope(authorities=True)), "alice"
    ),
    "part before a whole": Case(listing(ALICE, critical=scope(users=True)) + OF_BOB, "bob"),
    # Lists that OpenSSL refuses
    "expired": Case(listing(ALICE, until=EXPIRED), why_nobody="crl.pem expired at"),
    "not yet valid": Case(listing(since=1), why_nobody="crl.pem is not valid before"),
    "bad signature": Case(FORGED, why_nobody="crl.pem has a bad signature"),
    "later with a bad signature": Case(listing(since=-6) + FORGED, why_nobody="bad signature"),
    "earlier with a bad signature": Case(FORGED + OF_BOB, "bob"),
    "not understood": Case(listing(critical=UNKNOWN), why_nobody="critical extension"),
    "only users": Case(listing(critical=scope(users=True)), why_nobody="does not cover CN=root CA"),
    "only a part": Case(listing(critical=scope(PLACE)), why_nobody="does not cover CN=root CA"),
    "root may not sign": Case(listing(), why_nobody="lacks cRLSign", ca=WITHOUT_CRL_SIGN.pem),
    "root revoked": Case(listing(ROOT), why_nobody="revokes the serial number of CN=root CA"),
    # Whose list it is
    "stranger's": Case(listing(ALICE, by=OTHER)),
    "other root's": Case(listing(ALICE, by=OTHER), "of other", ca=ROOT.pem + OTHER.pem, others="of other"),
    "both roots'": Case(OF_ALICE + listing(by=OTHER), "alice", ca=ROOT.pem + OTHER.pem, others="of other"),
    "one root's expired": Case(listing(until=EXPIRED), ca=ROOT.pem + OTHER.pem, others="of other"),
    "namesake's": Case(listing(ALICE, by=NAMESAKE)),
    "later namesake's": Case(OF_BOB + listing(ALICE, by=NAMESAKE, since=-3), "bob"),
    "other spelling": Case(listing(ALICE, issuer="CN=ROOT  ca"), "alice"),
    "root's serial": Case(listing(ALICE, authority=key_of(ROOT, ROOT.certificate.serial_number)), "alice"),
    "root's earlier serial": Case(listing(ALICE, authority=key_of(ROOT, 7))),
    "intermediate's": Case(listing(ALICE, by=MIDDLE), "of middle", ca=MIDDLE.pem + ROOT.pem, others="of middle"),
    "client's intermediate's": Case(listing(ALICE, by=MIDDLE), "of middle", others="of middle"),
    "intermediate revoked": Case(listing(MIDDLE), "of middle", others="of middle"),
    "intermediate's expired": Case(listing(by=MIDDLE, until=EXPIRED), ca=MIDDLE.pem + ROOT.pem, others="of middle"),
    # Other places
    "in ca beside a file": Case(listing(by=OTHER), ca=ROOT.pem + OF_ALICE),
    "in ca alone": Case("", ca=ROOT.pem + OF_ALICE, lines=FILES),
    "in ca beside capath": Case("", "alice", ca=ROOT.pem + OF_ALICE, lines=IN_CAPATH, files={"more/README": ""}),
    "capath": Case("", "bob", lines=IN_CAPATH, files={f"more/{HASH}.r0": OF_ALICE, f"more/{HASH}.r1": OF_BOB}),
    "gap in capath": Case("", "alice", lines=IN_CAPATH, files={f"more/{HASH}.r0": OF_ALICE, f"more/{HASH}.r2": OF_BOB}),
    "misnamed in capath": Case("", lines=IN_CAPATH, files={"more/0123abcd.r0": OF_ALICE, "more/crl.pem": OF_BOB}),
    "directory": Case("", "alice", lines=IN_DIRECTORY, files={"lists/2561": "", "lists/0128": "", "lists/80": ""}),
    "directory for all roots": Case(
        "", "alice, of other", ca=ROOT.pem + OTHER.pem, others="of other", lines=IN_DIRECTORY, files={"lists/2561": ""}
    ),
}


@pytest.fixture
def gateway() -> Iterator[Gateway]:
    with lone_gateway() as gateway:
        yield gateway


def refusal(gateway: Gateway, name: str) -> str:
    return gateway.refusal(CLIENTS[name], chain=MIDDLE.pem if name == "of middle" else "")


@pytest.fixture(scope="module")
def credentials(tmp_path_factory) -> dict[str, frozenset[bytes]]:
    """What client-connect tells the node about each client, at a gateway without any list."""
    found, scripts = {}, openvpn_fakes.Gateway(tmp_path_factory.mktemp("scripts"), "curl")
    with lone_gateway() as gateway:
        gateway.write({"ca.crt": ROOT.pem + OTHER.pem})
        gateway.replace_program("connect", "/usr/bin/env >variables")
        gateway.start(f"{FILES}script-security 2\nclient-connect bin/connect")
        for name in CLIENTS:
            assert not refusal(gateway, name)
            variables = re.findall(r"(?m)^(tls_\w+)=(.*)", (gateway.directory / "variables").read_text())
            scripts.run("client-connect", **dict(variables))
            [login] = re.findall("Raftstore-Login: (.*) --data", scripts.calls())
            found[name] = parse_login(name, login).credentials
    return found


def names(text: str) -> set[str]:
    return set(filter(None, text.split(", ")))


@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_the_hook_agrees_with_openssl(gateway: Gateway, credentials, case: Case) -> None:
    root_hash = run("openssl", "x509", "-noout", "-hash", "-in", f"{gateway.directory}/ca.crt").strip()
    gateway.write({name.replace(HASH, root_hash): text for name, text in case.files.items()})
    gateway.write({"crl.pem": case.lists, "ca.crt": case.ca})
    gateway.start(f"verb 3\n{case.lines}")

    refusals = {name: refusal(gateway, name) for name in ["alice", "bob", "carol", *names(case.others)]}
    admitted = {name for name, why in refusals.items() if not why}
    revoked = {name for name, why in refusals.items() if "revoked" in why and "CN=root CA" not in why}
    assert (revoked, not admitted) == (names(case.revoked), bool(case.why_nobody))

    [instance] = parse_instances("\n".join(gateway.instances()).encode()).values()
    denials = set().union(*instance.denials.values())
    denied = {name for name in refusals if credentials[name] & denials}
    assert revoked <= denied and not denied & admitted
    said = gateway.check()
    assert case.why_nobody in said and bool(said) == (not admitted)


@pytest.mark.parametrize(
    ("name", "denials"), [("bad signature", 0), ("empty", 0), ("first damaged", 0), ("second damaged", 1)]
)
def test_a_file_that_cannot_be_believed_lifts_no_denial(gateway: Gateway, name: str, denials: int) -> None:
    gateway.start()
    gateway.write({"crl.pem": CASES[name].lists})
    lines = gateway.instances()
    assert "unreadable crl.pem" in lines
    assert sum(line.startswith("deny") for line in lines) == denials


@pytest.mark.parametrize("name", ["later delta", "hold removed", "later last"])
def test_a_delta_that_hides_a_revocation_is_reported(gateway: Gateway, name: str) -> None:
    gateway.write({"crl.pem": CASES[name].lists})
    gateway.start()
    warnings = [line for line in gateway.instances() if line.startswith("warn OpenVPN uses the delta list in crl.pem")]
    assert len(warnings) == (name == "later delta")


@pytest.mark.parametrize("verify", ["none", "optional"])
def test_an_empty_file_is_no_failure_if_a_password_is_enough(gateway: Gateway, verify: str) -> None:
    gateway.write({"crl.pem": ""})
    gateway.start(f"{LISTED}script-security 2\nauth-user-pass-verify /bin/true via-file\nverify-client-cert {verify}")
    assert gateway.admits(None)
    assert gateway.check() == ""


def test_a_file_that_is_being_rewritten_gets_no_verdict(gateway: Gateway) -> None:
    gateway.start()
    for _ in range(2):
        gateway.write({"crl.pem": ""})
        assert gateway.run_check().returncode == watch.NO_VERDICT_FROM
        mark = gateway.directory / "socket+unlisted"
        mark.write_text(f"{int(mark.read_text()) - 60}\n")
        assert gateway.run_check().returncode == 1
        gateway.write({"crl.pem": OF_ALICE})
        assert gateway.run_check().returncode == os.EX_OK
