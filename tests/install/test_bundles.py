"""What a bundle contains, how it can be transferred, and who writes it."""

import io
import json
import os
import pty
import stat
import subprocess
import tarfile

import pytest

from raftstore.install import BundleError, read_bundle
from raftstore.manage.bundles.file_format import ARCHIVE_BYTES_MAX, armoured, pack
from raftstore.manage.cluster import Cluster
from raftstore.manage.members.node_files import forget
from tests.support.fake_cluster import cli

HOSTS = ("--host", "10.0.0.1", "--host", "10.0.0.2", "--witness", "10.0.0.9")  # Nothing here sends to them.
GATEWAYS = ("--wireguard", "--address", "10.0.0.5", "--clients", "10.8.0.0/24", "--network", "10.0.0.0/24")


def read(data):
    return read_bundle(io.BytesIO(data.encode() if isinstance(data, str) else data))


def test_a_bundle_holds_what_its_node_needs_and_no_other_key(tmp_path):
    assert cli("init", str(tmp_path), *HOSTS, *GATEWAYS).exit_code == 0
    same = {"cluster.conf": "cluster.conf", "ca.pem": "ca.pem"}
    for node_id, more in (("vpn-2", {"server.key": "server.key"}), ("witness", {})):
        path = tmp_path / f"{node_id}.bundle"
        names = same | more | {"node.pem": f"{node_id}.pem", "node.key": f"{node_id}.key"}
        assert read_bundle(path).files == {member: (tmp_path / name).read_bytes() for member, name in names.items()}
        assert stat.S_IMODE(path.stat().st_mode) == 0o600


def test_a_key_in_the_ca_file_is_not_bundled(desk):
    authority = (desk.directory / "ca.pem").read_bytes()
    (desk.directory / "ca.pem").write_bytes(authority + (desk.directory / "ca.key").read_bytes())
    assert desk.bundle().files["ca.pem"] == authority


@pytest.mark.parametrize("endings", [("key",), ("key", "pem")])
def test_the_ca_key_is_not_accepted_as_a_node_key(desk, endings):
    for ending in endings:
        (desk.directory / f"vpn-2.{ending}").write_bytes((desk.directory / f"ca.{ending}").read_bytes())
    result = cli("bundle", "vpn-2", "-c", str(desk.path))
    assert result.exit_code == 1 and "vpn-2.pem" in result.stderr
    assert not list(desk.directory.glob("*.bundle"))


def test_the_command_in_a_bundle_lists_it(desk):
    desk.bundle()
    [line] = [line for line in (desk.directory / "vpn-2.bundle").read_text().splitlines() if "look inside" in line]
    command = line.partition(": ")[2].replace("FILE", "vpn-2.bundle")
    listed = subprocess.run(["sh", "-ec", command], cwd=desk.directory, capture_output=True, text=True, check=True)
    names = [row.split()[-1] for row in listed.stdout.splitlines()]
    assert names == ["manifest.json", "cluster.conf", "ca.pem", "node.pem", "node.key"]


CARRIED = {
    "Windows": lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"),
    "a greeting in cp1252": lambda text: f"Gr\xfc\xdfe\n{text}".encode("cp1252"),
    "one line": lambda text: " ".join(text.split()),
    "indented": lambda text: text.replace("\n", "\n\xa0   "),
    "JSON": lambda text: json.dumps({"value": text}).replace("/", "\\/"),
    "a terminal's capture": lambda text: f"Last login: today\r\n{text}Connection closed.\r\n",
}


@pytest.mark.parametrize("way", CARRIED)
def test_a_bundle_survives_common_ways_of_copying_it(desk, way):
    bundle = desk.bundle()
    assert read(CARRIED[way](pack(bundle).decode())) == bundle


def test_a_pasted_bundle_needs_no_end_of_file(desk):
    bundle = desk.bundle()
    keyboard, terminal = pty.openpty()
    with open(keyboard, "wb", buffering=0) as typed, open(terminal, "rb") as stdin:
        typed.write(pack(bundle))
        assert os.isatty(terminal) and read_bundle(stdin) == bundle


def swap_two_lines(text):
    lines = text.splitlines()
    lines[6], lines[7] = lines[7], lines[6]
    return "\n".join(lines)


@pytest.mark.parametrize(
    ("damage", "cause"),
    [
        (lambda text: "", "it is empty"),
        (lambda text: text[: len(text) // 2], "is truncated"),
        (lambda text: text[len(text) // 2 :], "its beginning is missing"),
        (lambda text: text[:500] + "\xe4" + text[500:], "characters were lost or changed"),
        (swap_two_lines, "its checksum is wrong"),
        (lambda text: text + text, "several bundles"),
        (lambda text: text.replace("FORMAT 1", "FORMAT 2"), "has format 2, and this release reads 1"),
        (lambda text: "\x1f\x8b\0\0", "NUL byte"),
        (lambda text: armoured(b"no tar" * 100), "not in tar format"),
        (lambda text: armoured(bytes(ARCHIVE_BYTES_MAX + 1)), "is larger than"),
    ],
)
def test_damage_is_reported(desk, damage, cause):
    with pytest.raises(BundleError, match=f"^standard input: .*{cause}"):
        read(damage(pack(desk.bundle()).decode()))


@pytest.mark.parametrize(
    ("name", "kind", "cause"),
    [
        ("../../etc/passwd", tarfile.REGTYPE, "does not belong in a bundle"),
        ("/etc/raftstore/ca.pem", tarfile.REGTYPE, "does not belong in a bundle"),
        ("ca.key", tarfile.REGTYPE, "does not belong in a bundle"),
        ("ca.pem", tarfile.REGTYPE, "ca.pem twice"),
        ("revoked", tarfile.SYMTYPE, "not a regular file"),
        ("revoked", tarfile.LNKTYPE, "not a regular file"),
        ("revoked", tarfile.XHDTYPE, "not a regular file"),
    ],
)
def test_a_foreign_member_is_refused(desk, name, kind, cause):
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w", format=tarfile.USTAR_FORMAT) as tar:
        tar.addfile(tarfile.TarInfo("ca.pem"))
        header = tarfile.TarInfo(name)
        header.type = kind
        tar.addfile(header)
    with pytest.raises(BundleError, match=cause):
        read(armoured(archive.getvalue()))


def test_commands_keep_the_bundles_in_sync(desk):
    def run(*words):
        result = cli(*words, "-c", str(desk.path))
        assert result.exit_code == 0, result.output
        return result

    def holds(node_id, member, name):
        return read_bundle(desk.directory / f"{node_id}.bundle").files[member] == (desk.directory / name).read_bytes()

    assert not list(desk.directory.glob("*.bundle"))  # The nodes are on loopback.
    run("bundle")
    first = (desk.directory / "vpn-1.bundle").read_bytes()
    assert "raftstore install - <" in run("cert", "renew", "vpn-2").stdout and holds("vpn-2", "node.key", "vpn-2.key")
    run("bundle")
    assert (desk.directory / "vpn-1.bundle").read_bytes() == first
    run("cert", "revoke", "alice", "--file-only")
    assert holds("vpn-1", "revoked", "revoked")
    assert "vpn-3.bundle" in run("cert", "rotate-ca").stdout and holds("vpn-3", "ca.pem", "ca.pem")
    desk.add("# edited")
    assert "vpn-1.bundle is out of date" in run("config", "check").stderr
    forget(Cluster(desk.path), "vpn-3")
    assert holds("vpn-1", "cluster.conf", "cluster.conf") and not (desk.directory / "vpn-3.bundle").exists()
    assert "bundle" not in run("config", "check").stderr
