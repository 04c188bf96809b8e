"""The hook's `check` fails for an expiry exactly if OpenVPN admits nobody, which a real server and client show."""

import base64
from collections.abc import Iterator
from itertools import product

import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import NoEncryption, pkcs12

from tests.examples.openvpn_lone import (
    ALICE,
    AS_IN_THE_UNIT,
    FILES,
    FRESH,
    KEY,
    LISTED,
    RETIRED,
    ROOT,
    SERVER,
    Gateway,
    inline,
    lone_gateway,
)
from tests.examples.openvpn_pki import EXPIRED, Identity, issue

pytestmark = pytest.mark.real_clock

OTHER = issue("other CA")
OLD_ROOT = issue("root CA", days=EXPIRED, key=ROOT.key)
NAMESAKE = issue("root CA")  # with another key
MIDDLE = issue("middle CA", ROOT)
OLD_MIDDLE = issue("middle CA", ROOT, EXPIRED, MIDDLE.key)
OLD_SERVER = issue("server", ROOT, EXPIRED, KEY)
SERVER_OF_MIDDLE, SERVER_OF_RETIRED = (issue("server", by, key=KEY) for by in (MIDDLE, RETIRED))
STALE = ROOT.revocation_list(EXPIRED)

PASSWORDS = "script-security 2\nauth-user-pass-verify /bin/true via-file\n"


def bundle(server: Identity, authority: Identity) -> bytes:
    return pkcs12.serialize_key_and_certificates(b"", KEY, server.certificate, [authority.certificate], NoEncryption())


@pytest.fixture
def gateway() -> Iterator[Gateway]:
    with lone_gateway() as gateway:
        yield gateway


# Each case has the server's lines, the files that differ, and what the message must name.
NOBODY = {
    "list": (LISTED, {"crl.pem": STALE}, "list crl.pem"),
    "long list": (LISTED, {"crl.pem": ROOT.revocation_list(EXPIRED, entries=10_000)}, "list crl.pem"),
    "list beside a stranger's": (LISTED, {"crl.pem": OTHER.revocation_list() + STALE}, "list crl.pem"),
    "list beside a namesake's": (LISTED, {"crl.pem": NAMESAKE.revocation_list() + STALE}, "list crl.pem"),
    "list beside a certificate": (LISTED, {"crl.pem": STALE + ROOT.pem}, "list crl.pem"),
    "list of a chain's root": (LISTED, {"ca.crt": MIDDLE.pem + ROOT.pem, "crl.pem": STALE}, "list crl.pem"),
    "list of the last root": (LISTED, {"ca.crt": RETIRED.pem + ROOT.pem, "crl.pem": STALE}, "list crl.pem"),
    "server": (FILES, {"server.crt": OLD_SERVER.pem + ROOT.pem}, "server.crt"),
    "server with passwords": (
        f"{FILES}{PASSWORDS}verify-client-cert none",
        {"server.crt": OLD_SERVER.pem},
        "server.crt",
    ),
    "root": (FILES, {"ca.crt": OLD_ROOT.pem}, "ca.crt"),
    "root of a chain": (FILES, {"ca.crt": MIDDLE.pem + OLD_ROOT.pem}, "ca.crt"),
    "server's root": (FILES, {"ca.crt": ROOT.pem + RETIRED.pem, "server.crt": SERVER_OF_RETIRED.pem}, "retired CA"),
    "server's chain": (FILES, {"server.crt": SERVER_OF_MIDDLE.pem + OLD_MIDDLE.pem}, "middle CA"),
    "extra-certs": (f"{FILES}extra-certs x", {"server.crt": SERVER_OF_MIDDLE.pem, "x": OLD_MIDDLE.pem}, "middle CA"),
    "pkcs12": ("pkcs12 all.p12", {"all.p12": bundle(OLD_SERVER, ROOT)}, "all.p12"),
    "root in pkcs12": ("pkcs12 all.p12", {"all.p12": bundle(SERVER, OLD_ROOT)}, "root CA"),
    "inline pkcs12": (inline(pkcs12=base64.encodebytes(bundle(OLD_SERVER, ROOT)).decode()), {}, "<pkcs12> in"),
    "inline list": (LISTED + inline(crl_verify=STALE), {}, "<crl-verify> in server.conf"),
    "inline server": (FILES + inline(cert=OLD_SERVER.pem), {}, "<cert> in server.conf"),
    "quotes": (f'{FILES}\t--crl-verify "a #b.pem" # why\n;crl-verify crl.pem', {"a #b.pem": STALE}, "a #b.pem"),
    "escapes": (f"{FILES}setenv opt crl-verify a\\ b.pem", {"a b.pem": STALE}, "a b.pem"),
    "windows": ("config more", {"more": "\ufeff" + LISTED.replace("\n", "\r\n"), "crl.pem": STALE}, "crl.pem"),
    "chroot": (f"{FILES}cd HERE\nchroot jail\ntmp-dir /\ncrl-verify /crl.pem", {"jail/crl.pem": STALE}, "jail/crl.pem"),
}


@pytest.mark.parametrize(("lines", "files", "named"), NOBODY.values(), ids=NOBODY)
def test_an_expiry_that_prevents_every_login_fails_the_check(gateway: Gateway, lines, files, named) -> None:
    gateway.write(files)
    gateway.start(lines)
    assert not gateway.admits()
    said = gateway.check()
    assert said.startswith("OpenVPN cannot admit any client, because ")
    assert named in said


# Each case has the server's lines, the files that differ, and a client that can still log in.
SOMEBODY = {
    "nothing": (LISTED, {}, ALICE),
    "one of two roots": (LISTED, {"ca.crt": RETIRED.pem + ROOT.pem}, ALICE),
    "intermediate": (LISTED, {"ca.crt": OLD_MIDDLE.pem + ROOT.pem}, ALICE),
    "intermediate's list": (
        LISTED,
        {"ca.crt": MIDDLE.pem + ROOT.pem, "crl.pem": MIDDLE.revocation_list(EXPIRED)},
        ALICE,
    ),
    "unused part of a chain": (FILES, {"server.crt": SERVER.pem + OLD_MIDDLE.pem}, ALICE),
    "renewed chain": (FILES, {"server.crt": SERVER_OF_MIDDLE.pem + OLD_MIDDLE.pem + MIDDLE.pem}, ALICE),
    "earlier list": (LISTED, {"crl.pem": STALE + FRESH}, ALICE),
    "stranger's list": (LISTED, {"crl.pem": OTHER.revocation_list(EXPIRED)}, ALICE),
    "root without a list": (LISTED, {"ca.crt": ROOT.pem + OTHER.pem, "crl.pem": STALE}, issue("bob", OTHER)),
    "directory": (f"{LISTED}crl-verify lists dir", {"crl.pem": STALE, "lists/1": STALE}, ALICE),
    "overridden": (inline(crl_verify=STALE) + LISTED, {}, ALICE),
    "commented out": (f"{FILES}#crl-verify crl.pem", {"crl.pem": STALE}, ALICE),
    "no certificates": (f"{LISTED}{PASSWORDS}verify-client-cert none", {"crl.pem": STALE}, None),
    "optional certificates": (f"{LISTED}{PASSWORDS}verify-client-cert optional", {"crl.pem": STALE}, None),
    "outside the chroot": (
        f"{LISTED}cd HERE\nchroot jail\ntmp-dir /",
        {"crl.pem": STALE, "jail/crl.pem": FRESH},
        ALICE,
    ),
}


@pytest.mark.parametrize(("lines", "files", "client"), SOMEBODY.values(), ids=SOMEBODY)
def test_no_other_expiry_fails_the_check(gateway: Gateway, lines, files, client) -> None:
    gateway.write(files)
    gateway.start(lines)
    assert gateway.admits(client)
    assert gateway.check() == ""


def test_an_authority_in_capath_may_still_admit_clients(gateway: Gateway) -> None:
    gateway.write({"crl.pem": STALE, "more/other.pem": OTHER.pem})
    gateway.host.run("openssl", "rehash", f"{gateway.directory}/more")
    gateway.start(f"{LISTED}capath more")
    assert gateway.admits(issue("bob", OTHER))
    assert gateway.check() == ""


def test_an_expired_cross_signature_outside_of_ca_is_no_failure(gateway: Gateway) -> None:
    """The server's certificate is from another authority, which clients trust directly."""
    cross_signed = issue("other CA", RETIRED, EXPIRED, OTHER.key)
    gateway.write({"server.crt": issue("server", OTHER, key=KEY).pem + cross_signed.pem})
    gateway.start(FILES)
    assert gateway.admits(ALICE, inline(ca=OTHER.pem))
    assert gateway.check() == ""


def test_fingerprints_never_expire(gateway: Gateway) -> None:
    def pin(peer: Identity) -> str:
        return f"peer-fingerprint {peer.certificate.fingerprint(hashes.SHA256()).hex(':')}\n"

    gateway.write({"server.crt": OLD_SERVER.pem})
    gateway.start(f"cert server.crt\nkey server.key\n{pin(ALICE)}")
    assert gateway.admits(trust=pin(OLD_SERVER))
    assert gateway.check() == ""


@pytest.mark.parametrize(
    ("lines", "arguments", "cwd", "prefix"),
    [
        (LISTED, "server.conf", None, ()),
        (FILES, "--config server.conf --crl-verify crl.pem", None, ()),
        (f"cd ..\n{LISTED}", "--config HERE/server.conf", "HERE/below", ()),
        (LISTED, "--cd HERE --config server.conf", "/", AS_IN_THE_UNIT),
        (f"cd HERE\n{LISTED}", "--config HERE/server.conf", "/", AS_IN_THE_UNIT),
        (LISTED, "--suppress-timestamps --config server.conf", "/etc/openvpn/server", AS_IN_THE_UNIT),
        (f"{LISTED}chroot below\ntmp-dir /", "--config server.conf", "/etc/openvpn/server", AS_IN_THE_UNIT),
    ],
    ids=[
        "one argument",
        "arguments",
        "relative cd",
        "openvpn@",
        "cd",
        "openvpn-server@",
        "openvpn-server@ with chroot",
    ],
)
def test_the_files_are_found_however_openvpn_was_started(gateway: Gateway, lines, arguments, cwd, prefix) -> None:
    gateway.write({"crl.pem": STALE, "below/crl.pem": STALE})
    gateway.host.run("mount", "--bind", str(gateway.directory), "/etc/openvpn/server")
    gateway.start(lines, arguments, cwd and cwd.replace("HERE", str(gateway.directory)))
    assert "crl.pem expired" in gateway.check(*prefix)


def test_the_configuration_of_another_openvpn_is_ignored(gateway: Gateway) -> None:
    lines = f"management /run/other unix\nca {gateway.directory}/ca.crt\ncrl-verify crl.pem\n"
    gateway.write({"other/server.conf": lines, "other/crl.pem": STALE})
    gateway.host.run("mount", "--bind", f"{gateway.directory}/other", "/etc/openvpn/server")
    gateway.start(arguments="--config server.conf")
    assert gateway.check(*AS_IN_THE_UNIT) == ""


UNREADABLE = ["rm $0", "rm $0; mkdir $0", "rm $0; mkfifo $0", "chmod 0 $0"]


@pytest.mark.parametrize(
    ("name", "fault"),
    [*product(["server.conf", "ca.crt"], [*UNREADABLE, "sed -i 2,4d $0"]), *product(["crl.pem"], UNREADABLE)],
)
def test_a_file_that_cannot_be_read_is_no_failure(gateway: Gateway, name: str, fault: str) -> None:
    gateway.write({"crl.pem": STALE})
    gateway.start(f"cd HERE\n{LISTED}")
    assert gateway.check(*AS_IN_THE_UNIT)
    if "mkfifo" in fault:
        gateway.keep_time_limits()
    gateway.host.run("sh", "-c", fault, f"{gateway.directory}/{name}")
    assert gateway.check(*AS_IN_THE_UNIT) == ""


@pytest.mark.parametrize("openssl", ["exit 127", "exec sleep 600"], ids=["missing", "hanging"])
def test_the_check_passes_without_a_working_openssl(gateway: Gateway, openssl: str) -> None:
    gateway.write({"crl.pem": STALE})
    gateway.start()
    gateway.replace_program("openssl", openssl)
    gateway.keep_time_limits()
    assert gateway.check() == ""


def test_a_renewed_list_needs_no_restart(gateway: Gateway) -> None:
    gateway.write({"crl.pem": STALE})
    gateway.start()
    assert gateway.check()
    gateway.write({"crl.pem": ROOT.revocation_list(entries=1)})
    assert gateway.check() == ""
    assert gateway.admits()
