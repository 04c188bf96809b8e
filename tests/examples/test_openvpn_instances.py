"""The hook's `instances` finds the places and the denials of a real OpenVPN."""

import os
import signal
import stat

import pytest

from raftstore.testing.waiting import wait_until
from tests.examples.openvpn_lone import AS_IN_THE_UNIT, FILES, FRESH, LISTED, ROOT, inline, lone_gateway
from tests.examples.openvpn_pki import EXPIRED, issue
from tests.examples.openvpn_rig import SCRIPTS

pytestmark = pytest.mark.real_clock

ONE, TWO = ROOT.revocation_list(entries=1), issue("Zoë CA").revocation_list(entries=2)
OF_ONE = ["certificate 01 of CN=root CA"]
OF_TWO = ["certificate 01 of CN=Zoë CA", "certificate 02 of CN=Zoë CA"]
CLIENTS = f"{FILES}client-config-dir clients\n"


@pytest.fixture
def gateway():
    with lone_gateway() as gateway:
        yield gateway


def said(gateway, word, *prefix):
    return sorted(line.partition(" ")[2] for line in gateway.instances(*prefix) if line.split()[0] == word)


@pytest.mark.parametrize(
    ("lines", "arguments", "places"),
    [
        ("", "", ["device tun0", "port 1194/udp"]),
        ("dev-type tun\ndev office\nproto tcp4-server\nport 80\nlport 443", "", ["device office", "port 443/tcp"]),
        ("port 1", "--local 127.0.0.1 --port 2 --proto udp6 --proto udp", ["device tun0", "port 2/udp"]),
    ],
)
def test_the_places_are_those_of_the_server(gateway, lines, arguments, places):
    gateway.start(FILES + lines, f"--config server.conf {arguments}")
    assert gateway.instances() == ["instance openvpn", *places, "end"]


@pytest.mark.parametrize(
    ("node", "socket", "warnings"),
    [
        ("vpn-2", "vpn-2.sock", []),
        ("vpn-2", "elsewhere/vpn-1.sock", []),  # The node's sandbox may hide a directory.
        ("vpn-1", "vpn-2.sock", ["`setenv RAFTSTORE_NODE vpn-1`. Write vpn-2 there"]),
        ("vpn-2", "vpn-1.sock", ["`setenv RAFTSTORE_SOCKET vpn-1.sock`. Write vpn-2.sock there"]),
    ],
)
def test_a_line_that_was_copied_from_another_gateway_is_named(gateway, node, socket, warnings):
    gateway.environment["RAFTSTORE_NODE"] = "vpn-2"
    os.mknod(gateway.directory / "vpn-2.sock", stat.S_IFSOCK)
    gateway.start(f"{FILES}setenv RAFTSTORE_NODE {node}\nsetenv RAFTSTORE_SOCKET HERE/{socket}")
    expected = [f"OpenVPN admits nobody, because it has {warning}, and restart OpenVPN" for warning in warnings]
    assert said(gateway, "warn") == expected


def test_each_local_line_is_a_port(gateway):
    """Only OpenVPN 2.7 would start with these lines, so they are added later."""
    gateway.start(FILES)
    with (gateway.directory / "server.conf").open("a") as file:
        file.write("local * # all\nlocal ::1 443 tcp\nlocal 192.0.2.1 53\nport 1195\n")
    assert said(gateway, "port") == ["1195/udp", "443/tcp", "53/udp"]


def test_an_edit_of_the_configuration_counts_once_openvpn_has_loaded_it(gateway):
    gateway.start(f"{FILES}script-security 2\nclient-connect /bin/true\nclient-connect /bin/true\n")
    assert gateway.check() == ""
    with (gateway.directory / "server.conf").open("a") as file:
        file.write('port 1195\nclient-connect "/bin/false now"\n')
    assert (gateway.check(), said(gateway, "port")) == ("", ["1194/udp"])
    os.kill(gateway.host.processes[-1].pid, signal.SIGHUP)
    wait_until(lambda: (gateway.directory / "server.log").read_text().count("Sequence Completed") == 2)
    assert "has both `client-connect /bin/true` and `client-connect /bin/false now`" in gateway.check()
    assert said(gateway, "port") == ["1195/udp"]


SHORT = "keepalive 2 10\nscript-security 2\n"
PASSWORD = "auth-user-pass-verify /bin/true via-file\n"
PAM = "plugin openvpn-plugin-auth-pam.so login\n"


@pytest.mark.parametrize(
    ("lines", "check"),
    [
        (SHORT + PASSWORD, "its password check"),
        (f'script-security 2\npush "ping-restart 10"\n{PASSWORD}', "its password check"),
        (f"{SHORT}client-connect /bin/true", "its connect script"),
        (f"{SHORT}tls-verify /bin/true", "tls-verify"),
        (SHORT + PAM, "PAM"),
        (f"{SHORT}setenv deferred_auth_pam 1\n{PAM}", None),
        (f'{SHORT}auth-user-pass-verify "{SCRIPTS}/check-password /bin/true" via-file', None),
        (f"{SHORT}auth-user-pass-verify bin/asks via-file", None),
        (f'{SHORT}client-connect "{SCRIPTS}/client-connect /bin/true"', None),
        (f"keepalive 10 120\nscript-security 2\n{PASSWORD}", None),
    ],
)
def test_a_check_that_blocks_is_reported_beside_a_short_timeout(gateway, lines, check):
    gateway.replace_program("asks", 'cat question >"$auth_pending_file"; exit 2')
    gateway.start(FILES + lines)
    awaited = [warning.partition(" waits for ")[2].partition(".")[0] for warning in said(gateway, "warn")]
    assert awaited == ([check] if check else [])
    assert gateway.check() == ""


@pytest.mark.parametrize(
    ("lines", "is_reported"),
    [
        ("keepalive 10 120", True),
        ("keepalive 10 120\nkeepalive 2 10", False),
        ("keepalive 10 60", False),  # The reference offers this.
        ("keepalive 60 300", False),  # Somebody has chosen it, for example to spare the batteries of phones.
        ('push "ping-restart 120"', False),
    ],
)
def test_the_keepalive_of_the_sample_configuration_is_reported(gateway, lines, is_reported):
    gateway.start(FILES + lines)
    assert ["Write `keepalive 2 10`" in warning for warning in said(gateway, "warn")] == [True] * is_reported
    assert gateway.check() == ""


@pytest.mark.parametrize(
    ("lines", "modes", "is_reported"),
    [
        ("", {}, True),
        ("management-client-user root", {}, False),
        ("management-client-group root", {}, False),
        ("", {"socket": 0o770}, False),
        ("", {".": 0o750}, False),
    ],
)
def test_a_management_socket_that_any_user_can_use_is_reported(gateway, lines, modes, is_reported):
    gateway.directory.chmod(0o755)
    gateway.start(FILES + lines)
    assert gateway.check() == ""
    for name, mode in modes.items():
        (gateway.directory / name).chmod(mode)
    assert ["`management-client-user root`" in warning for warning in said(gateway, "warn")] == [True] * is_reported


def test_an_open_management_socket_is_reported_until_openvpn_restarts(gateway):
    """OpenVPN keeps the settings of that socket when it reloads."""
    gateway.directory.chmod(0o755)
    gateway.start(FILES)
    assert said(gateway, "warn")
    with (gateway.directory / "server.conf").open("a") as file:
        file.write("management-client-user nobody\n")
    os.kill(gateway.host.processes[-1].pid, signal.SIGHUP)
    wait_until(lambda: (gateway.directory / "server.log").read_text().count("Sequence Completed") == 2)
    assert gateway.check() == ""  # The hook is not that user, and still gets answers.
    assert said(gateway, "warn")
    gateway.host.processes[-1].kill()
    (gateway.directory / "server.log").unlink()
    gateway.start(f"{FILES}management-client-user root")
    assert not said(gateway, "warn")


DENIALS = {
    "no list": (FILES, {}, []),
    "empty list": (LISTED, {}, []),
    "two lists": (LISTED, {"crl.pem": ONE + TWO}, OF_ONE + OF_TWO),
    "Windows": (LISTED, {"crl.pem": ONE.replace("\n", "\r\n")}, OF_ONE),
    "expired list": (LISTED, {"crl.pem": ROOT.revocation_list(EXPIRED, 1)}, OF_ONE),
    "inline list": (FILES + inline(crl_verify=ONE), {}, OF_ONE),
    "directory": (f"{FILES}crl-verify lists dir", {"lists/17": "", "lists/17~": ""}, ["serial 17"]),
    "disabled": (
        CLIENTS,
        {"clients/a": "\ufeffdisable\r\n", "clients/b": "push ping\n\t--disable # stolen", "clients/.c": "disable"},
        ["name .c", "name a", "name b"],
    ),
    "included": (CLIENTS, {"clients/a": "config off", "off": "config off\ndisable"}, ["name a"]),
    "not disabled": (CLIENTS, {"clients/a": "#disable\n; disable\ndisable-dco", "clients/DEFAULT": "disable"}, []),
    "an editor's copies": (CLIENTS, {"clients/a": "", "clients/a~": "disable", "clients/.a.swp": "disable"}, []),
    "chroot": (f"{CLIENTS}chroot jail\ntmp-dir /", {"jail/x": "", "jail/clients/a": "disable"}, ["name a"]),
}


@pytest.mark.parametrize(("lines", "files", "denials"), DENIALS.values(), ids=DENIALS)
def test_every_explicit_denial_is_reported(gateway, lines, files, denials):
    gateway.write(files)
    gateway.start(lines)
    assert said(gateway, "deny") == sorted(denials)
    assert not said(gateway, "unreadable")


@pytest.mark.parametrize(
    ("fault", "name"),
    [
        ("rm crl.pem", "crl.pem"),
        (": >crl.pem", "crl.pem"),
        ("sed -i '$d' crl.pem", "crl.pem"),
        ("sed -i 3d crl.pem", "crl.pem"),
        ("chmod 0 crl.pem", "crl.pem"),
        ("rm -r clients", "clients"),
        ("chmod 0 clients/a", "clients"),
        ("chmod 0 server.conf", ""),
    ],
)
def test_a_file_that_cannot_be_read_is_named(gateway, fault, name):
    gateway.write({"clients/a": "disable", "crl.pem": FRESH + ONE})
    gateway.start(f"cd HERE\n{LISTED}client-config-dir clients")
    assert not said(gateway, "unreadable", *AS_IN_THE_UNIT)
    gateway.host.run("env", "-C", str(gateway.directory), "sh", "-c", fault)
    assert said(gateway, "unreadable", *AS_IN_THE_UNIT) == [name]


def test_an_instance_that_has_crashed_is_left_out(gateway):
    gateway.start()
    assert said(gateway, "instance")
    gateway.host.processes[-1].kill()
    assert gateway.instances() == ["end"]
