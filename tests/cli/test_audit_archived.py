"""A node remembers what was archived, and `audit verify` fails until that is back or declared gone."""

import errno
import gzip
import re
import shlex
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftstore.audit.archived import Span, forget, read_archived, remember
from raftstore.audit.read import OS_DISK, list_files
from raftstore.storage.owned_disk import OwnedDisk
from tests.cli.audit_rig import write
from tests.support.fake_cluster import CONFIG, cli

OWN = Path("data/vpn-1/audit")
ARCHIVE = Path("archive/vpn-1")


@pytest.fixture(autouse=True)
def two_nodes(tmp_path, monkeypatch):
    """The files of each begin at the events 1, 2, 3, 6, 7, 8 and 9."""
    monkeypatch.chdir(tmp_path)
    Path("cluster.conf").write_text(CONFIG)
    for name in ("vpn-1", "vpn-2"):
        write(tmp_path / f"data/{name}/audit", node=name, file_bytes_max=1)


def audit(*arguments):
    return cli("audit", *arguments, "-c", "cluster.conf")


def archive():
    assert audit("archive").exit_code == 0
    return list_files(ARCHIVE)


def missing():
    """Return the spans that the verification misses in an archive. Nothing else may fail it."""
    result = audit("verify")
    found = re.findall(r"events (\d+) to (\d+) were archived", result.stdout)
    assert result.exit_code == bool(found), result.output
    return [(int(first), int(last)) for first, last in found]


@pytest.mark.parametrize(
    ("lost", "spans"),
    [([0, 1, 2, 3, 4], [(1, 7)]), ([0], [(1, 1)]), ([2], [(3, 5)]), ([4], [(7, 7)]), ([0, 3], [(1, 1), (6, 6)])],
)
def test_lost_files_fail_until_the_printed_command_has_run(lost, spans):
    files = archive()
    for place in lost:
        files[place].unlink()
    assert missing() == spans
    for command in re.findall(r"raftstore audit (forget .*)", audit("verify").stdout):
        assert audit(*shlex.split(command)).exit_code == 0
    assert missing() == []


def test_a_moved_archive_is_missing_until_the_setting_names_it():
    archive()
    Path("archive").rename("moved")
    assert missing() == [(1, 7), (1, 7)]
    Path("cluster.conf").write_text(f'{CONFIG}[audit]\narchive = "moved"\n')
    assert missing() == []


def test_files_may_be_unpacked_or_compressed_again():
    first, second, *_ = archive()
    first.with_suffix("").write_bytes(gzip.decompress(first.read_bytes()))
    first.unlink()
    second.write_bytes(gzip.compress(gzip.decompress(second.read_bytes())))
    assert missing() == []


def test_by_default_only_what_precedes_the_archive_is_forgotten():
    files = archive()
    files[0].unlink()
    files[2].unlink()
    said = audit("forget").stdout.splitlines()
    assert said == ["vpn-1 no longer expects events 1 to 1 in its archive", "vpn-2 has nothing to forget"]
    assert missing() == [(3, 5)]


def test_an_archive_that_may_only_be_unmounted_is_not_forgotten_by_default():
    archive()
    shutil.rmtree(ARCHIVE)
    result = audit("forget")
    assert (result.exit_code, "add --node vpn-1 --to 7" in result.stderr, missing()) == (1, True, [(1, 7)])


def test_forgetting_future_events_does_not_excuse_their_loss():
    assert audit("forget", "--to", "1000").exit_code == 0
    archive()[0].unlink()
    assert missing() == [(1, 1)]


def test_an_archive_of_the_last_release_may_still_be_deleted():
    archive()
    (OWN / "archived-1-7").unlink()
    shutil.rmtree(ARCHIVE)
    assert missing() == []


def test_what_a_retention_deleted_between_two_runs_is_not_expected():
    later = {path: path.read_bytes() for path in list_files(OWN)[3:]}
    for path in later:
        path.unlink()
    archive()
    for path in list_files(OWN):
        path.unlink()
    for path, content in later.items():
        path.write_bytes(content)
    archive()
    assert (read_archived(OWN), missing()) == ([(1, 1), (6, 7)], [])


def test_a_node_that_starts_a_new_trail_expects_nothing():
    archive()
    ARCHIVE.rename("former")
    for path in list_files(OWN):
        path.unlink()
    write(OWN.absolute())
    assert missing() == []


def test_named_files_are_verified_without_the_archive():
    archive()
    assert audit("verify", str(OWN)).exit_code == 0


def test_a_wildcard_may_match_the_record():
    archive()
    result = audit("verify", *map(str, OWN.iterdir()))
    assert result.exit_code == 0, result.output


@pytest.mark.parametrize("step", ["open", "sync_dir", "unlink"])
@pytest.mark.parametrize("calls", range(5))
def test_no_interruption_leaves_a_moved_file_unrecorded(monkeypatch, step, calls):
    real = getattr(OwnedDisk, step)
    left = iter(range(calls))

    def fail(disk, path, **options):
        if str(OWN) in path and not options.get("read_only") and next(left, None) is None:
            raise OSError(errno.EIO, "Input/output error", path)
        return real(disk, path, **options)

    with monkeypatch.context() as patch:
        patch.setattr(OwnedDisk, step, fail)
        assert audit("archive").exit_code == 1
    assert missing() == []
    ARCHIVE.rename("unmounted")
    own_first = int(list_files(OWN)[0].stem.removeprefix("audit-"))
    assert missing() == ([(1, own_first - 1)] if own_first > 1 else [])
    Path("unmounted").rename(ARCHIVE)
    archive()
    assert [path.name for path in OWN.glob("archived-*")] == ["archived-1-7"]


def test_a_disk_without_a_free_inode_is_archived(monkeypatch):
    real = OwnedDisk.open
    inodes = len(list(OWN.iterdir()))

    def open_if_possible(disk, path, **options):
        if str(OWN) in path and options.get("create") and len(list(OWN.iterdir())) >= inodes:
            raise OSError(errno.ENOSPC, "No space left on device", path)
        return real(disk, path, **options)

    monkeypatch.setattr(OwnedDisk, "open", open_if_possible)
    archive()
    assert read_archived(OWN) == [(1, 7)]


@pytest.mark.parametrize(("node_free_mib", "moved"), [(300, 0), (10, 5)], ids=["its disk", "another disk"])
def test_the_archive_leaves_a_node_its_reserve(monkeypatch, node_free_mib, moved):
    def usage(path):
        return SimpleNamespace(total=1 << 40, free=(300 if "archive" in path.parts else node_free_mib) << 20)

    monkeypatch.setattr(shutil, "disk_usage", usage)
    result = audit("archive")
    assert (result.exit_code, "320 MiB must stay free" in result.stderr) == (not moved, not moved)
    assert (len(list(ARCHIVE.iterdir())), len(list_files(OWN))) == (moved, 7 - moved)


def test_the_commands_say_if_no_node_is_here():
    shutil.rmtree("data")
    results = [audit("archive"), audit("forget")]
    assert [(result.exit_code, "on a node's machine" in result.stderr) for result in results] == [(0, True), (1, True)]


def test_a_span_can_be_forgotten_in_the_middle_of_another():
    remember(OWN, Span(1, 100), OS_DISK)
    assert forget(OWN, Span(40, 60), OS_DISK) == [(40, 60)]
    assert read_archived(OWN) == [(1, 39), (61, 100)]
