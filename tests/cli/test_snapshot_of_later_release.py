"""`raftstore snapshot save` against fake nodes of a later release. tests/released also uses real ones."""

import json
import struct
from pathlib import Path
from zlib import crc32

import msgpack
import pytest

from raftstore import manage
from raftstore.client import Client
from raftstore.errors import FormatError
from raftstore.members import LEVEL_MAX, Member
from raftstore.ownership import StateMachine
from raftstore.ownership.snapshot import FrozenState
from raftstore.protocol.formats import SNAPSHOT_FORMATS
from raftstore.storage.snapshot_format import HEADER_BYTES, TRAILER_BYTES, SnapshotHeader, encode_file
from raftstore.storage.wal_format import digest16
from tests.support.fake_cluster import CONFIG
from tests.support.machines import encode_map

LATER_LEVEL = LEVEL_MAX + 1
LATER_FORMAT = max(SNAPSHOT_FORMATS) + 1


def chunks_at(level: int) -> list[bytes]:
    machine = StateMachine()
    machine.apply(1, 1, encode_map(1, [Member("vpn-1", "vpn-1:1")], {}))
    machine.cluster_map = machine.cluster_map._replace(level=level)
    return list(FrozenState(machine).chunks())


def with_header(change) -> list[bytes]:
    header, *rest = chunks_at(LEVEL_MAX)
    return [msgpack.packb(change(msgpack.unpackb(header))), *rest]


def framed(chunks: list[bytes]) -> bytes:
    return b"".join(encode_file(SnapshotHeader(7, 2, digest16("test")), chunks))


READABLE = framed(chunks_at(LEVEL_MAX))
OF_LATER_LEVEL = framed(chunks_at(LATER_LEVEL))
OF_LATER_FORMAT = framed(with_header(lambda header: [*header[:2], LATER_FORMAT, *header[3:]]))
WITH_UNKNOWN_FIELD = framed(with_header(lambda header: [*header, "new"]))
LATER_FILES = {
    "level": OF_LATER_LEVEL,
    "format": OF_LATER_FORMAT,
    "field of the header": WITH_UNKNOWN_FIELD,
    "field of the map": framed(with_header(lambda header: [*header[:5], [*header[5], "new"], *header[6:]])),
    "encoding": framed([b"\xc1 is not msgpack"]),
}
DAMAGES = {
    "empty": lambda data: b"",
    "cut": lambda data: data[:-1],
    "no trailer": lambda data: data[:-TRAILER_BYTES],
    "header": lambda data: flipped(data, HEADER_BYTES - 1),
    "last chunk": lambda data: flipped(data, len(data) - TRAILER_BYTES - 1),
    "trailer": lambda data: flipped(data, len(data) - 1),
}


def flipped(data: bytes, offset: int) -> bytes:
    return data[:offset] + bytes([data[offset] ^ 1]) + data[offset + 1 :]


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "out.snap"


@pytest.fixture
def serve(cluster, monkeypatch):
    """A function that makes the nodes send these bytes as their snapshot."""

    def serve(data: bytes, level: int = LATER_LEVEL, level_max: int = LATER_LEVEL) -> None:
        async def pieces(self, consistency):
            yield data

        monkeypatch.setattr(Client, "snapshot", pieces)
        for node in cluster.nodes.values():
            node.extra_status = {"level": level, "level_max": level_max, "novelty": {"of": ["a later release"]}}

    return serve


@pytest.mark.parametrize("later", LATER_FILES)
def test_the_backup_is_saved_with_a_warning(cluster, serve, file, later):
    serve(LATER_FILES[later])
    result = cluster.run("snapshot", "save", str(file))
    assert result.exit_code == 0, result.stderr
    assert file.read_bytes() == LATER_FILES[later]
    assert "checksums are correct" in result.stderr and "sessions, nodes and settings were not checked" in result.stderr
    assert "not intact" not in result.stderr and "raftstore snapshot inspect" in result.stderr


def test_the_json_keeps_its_keys(cluster, serve, file):
    serve(READABLE)
    checked = cluster.run("snapshot", "save", str(file.with_name("checked.snap")), "-o", "json")
    assert (checked.exit_code, checked.stderr) == (0, "")
    serve(OF_LATER_FORMAT)
    shown = json.loads(cluster.run("snapshot", "save", str(file), "-o", "json").stdout)
    assert f"data format {LATER_FORMAT}" in shown.pop("unchecked")
    known = {"whole": True, "cluster": "test", "index": 7, "term": 2}
    assert shown == dict.fromkeys(json.loads(checked.stdout)) | known


@pytest.mark.parametrize("damage", DAMAGES)
@pytest.mark.parametrize("later", ["level", "format", "field of the header"])
def test_a_damaged_download_fails_and_leaves_no_file(cluster, serve, file, later, damage):
    serve(DAMAGES[damage](LATER_FILES[later]))
    result = cluster.run("snapshot", "save", str(file), "-o", "json")
    assert (result.exit_code, json.loads(result.stdout)) == (1, {"whole": False})
    assert not file.exists()


@pytest.mark.parametrize("level_max", [LEVEL_MAX, LATER_LEVEL])
def test_invalid_content_fails_at_a_level_that_this_release_supports(cluster, serve, file, level_max):
    serve(WITH_UNKNOWN_FIELD, level=LEVEL_MAX, level_max=level_max)
    result = cluster.run("snapshot", "save", str(file))
    assert result.exit_code == 1 and "not intact" in result.stderr
    assert not file.exists()


@pytest.mark.parametrize(("level_max", "exit_code"), [(LEVEL_MAX, 1), (LATER_LEVEL, 0)])
def test_a_local_backup_may_be_ahead_of_the_level_in_the_status(cluster, serve, file, level_max, exit_code):
    """A node that restarts without a majority has applied nothing, but its backup has the whole log."""
    serve(WITH_UNKNOWN_FIELD, level=0, level_max=level_max)
    assert cluster.run("snapshot", "save", "--local", str(file)).exit_code == exit_code


def test_an_unknown_frame_is_kept_but_the_command_fails(cluster, serve, file):
    """Without the frame nothing proves that the download is complete."""
    body = struct.pack("<I", 2) + READABLE[16:HEADER_BYTES]
    data = READABLE[:8] + struct.pack("<I", crc32(body)) + body + READABLE[HEADER_BYTES:]
    serve(data)
    result = cluster.run("snapshot", "save", str(file))
    assert result.exit_code == 1 and "has format version 2" in result.stderr
    assert file.read_bytes() == data


@pytest.mark.parametrize("later", LATER_FILES)
def test_other_commands_refuse_the_file(cluster, file, later):
    file.write_bytes(LATER_FILES[later])
    assert cluster.run("snapshot", "inspect", str(file)).exit_code == 1
    assert cluster.run("snapshot", "restore", "--keep-sessions", str(file), "--node", "vpn-1").exit_code == 1


@pytest.mark.parametrize("later", LATER_FILES)
async def test_a_program_gets_format_error_and_keeps_the_file(cluster, serve, file, later):
    serve(LATER_FILES[later])
    with pytest.raises(FormatError, match="use the newer release"):
        await manage.save_backup(manage.Cluster(cluster.path), file)
    assert file.read_bytes() == LATER_FILES[later]


WIREGUARD = '[wireguard]\naddress = "198.51.100.10"\nclients = ["192.0.2.128/25"]\n'


@pytest.mark.parametrize(
    ("text", "key"),
    [
        (f"novelty = 1\n{CONFIG}", "line 1: novelty"),
        (f"{CONFIG}novelty = [1, 2]\n", "line 14: node vpn-3.novelty"),
        (f"{CONFIG}dir = 1\n", "line 14: node vpn-3.dir"),
        (f"{CONFIG}[timing]\nnovelty = true\n", "line 15: timing.novelty"),
        (f"{CONFIG}[timing.novelty]\nkey = 1\n", "line 14: timing.novelty"),
        (f"{CONFIG}{WIREGUARD}novelty = 1\n", "line 17: wireguard.novelty"),
        (f"{CONFIG}[novelty]\nkey = 1\n", "line 14: novelty"),
        (f"{CONFIG}[[novelty]]\nkey = 1\n", "line 14: novelty"),
    ],
    ids=["top", "node", "misplaced", "timing", "subtable", "wireguard", "table", "array of tables"],
)
def test_only_save_ignores_an_unknown_key(cluster, serve, file, text, key):
    serve(READABLE)
    cluster.path.write_text(text)
    result = cluster.run("snapshot", "save", str(file), "-o", "json")
    assert result.exit_code == 0 and json.loads(result.stdout)["cluster"] == "test"
    [warning] = result.stderr.splitlines()
    assert f"{cluster.path}: {key}: ignoring" in warning
    for command in (
        ["status"],
        ["config", "check"],
        ["snapshot", "restore", "--keep-sessions", str(file), "--node", "vpn-1"],
    ):
        refused = cluster.run(*command)
        assert refused.exit_code == 2 and f"{key}: this key is unknown here" in refused.stderr


def test_a_known_key_is_still_checked(cluster, serve, file):
    serve(READABLE)
    cluster.path.write_text(f'{CONFIG}[timing]\nnovelty = 1\nlease_ttl_ms = "long"\n')
    result = cluster.run("snapshot", "save", str(file))
    assert result.exit_code == 2 and "timing.lease_ttl_ms: the value 'long' is not allowed" in result.stderr
    assert not file.exists()
