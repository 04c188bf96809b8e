"""Pastes the manual's dangerous blocks into Bash, and lets each of their commands fail in turn.

Functions stand in for the programs. The deep steps run the same blocks with the real ones.
"""

import re
import shutil
import subprocess
from typing import NamedTuple

import pytest

from tests.kubernetes import page
from tests.places.podman_site import blocks

# Like the real programs, a stand-in refuses empty input. It then logs no call, because it has done nothing.
STAND_INS = """
call() {
    case "$*" in
    *"-f -" | *"--status -") grep -q . || return ;;
    *"-f vpn.yaml") [ -s vpn.yaml ] || return ;;
    esac
    echo "$*" >>"$HOME/calls"
    [ "$*" != "$FAILING" ] || return
    case "$*" in
    "raftstore snapshot save /"*) echo new >"$4" ;;
    "tar -C "*" -czf "*) echo new >"$5" ;;
    *) echo new ;;
    esac
}
apt() { :; }
date() { echo "$TODAY"; }
backup=vpn-monday.snap
sessions=--end-sessions
for program in docker ip kubectl nft ping raftstore ssh systemctl tar; do
    eval "$program() { call $program \\"\\$@\\"; }"
done
"""
CLEAN_UP = "kubectl delete --ignore-not-found pod/vpn-operator secret/vpn-operator"
WG0 = "etc/wireguard/wg0.conf"
[CONNTRACKD] = blocks("networks.md", "NAT with conntrackd")
[ANNOUNCE] = blocks("clouds.md", "Install the program")
# Each block that replaces a file, with that file and the commands that must succeed first.
REPLACING = {
    "fallback": (blocks("recovery.md", "Fall back to a plain server")[0], WG0, ("export",)),
    "docker fallback": (blocks("containers.md", "Fall back with Docker")[0], WG0, ("export",)),
    "move out": (blocks("move-in.md", "4. Move out again")[0], WG0, ("export",)),
    "conntrackd": (CONNTRACKD, "etc/conntrackd/conntrackd.conf", ("example conntrackd.conf",)),
    "announce": (ANNOUNCE, "etc/raftstore/announce", ("example",)),
}
# These replace a file that the reader may have written.
KEEPING = ("fallback", "docker fallback", "move out", "conntrackd", "announce")
# Each block that makes a backup, with the files that it writes on a given day.
BACKING_UP = {
    "kubernetes backup": (page.BACK_UP, ("vpn-{}.snap",)),
    "backup": (*blocks("maintain.md", "Back up"), ("root/backups/{}/cluster.snap", "root/backups/{}/gw.tar.gz")),
}
RESTARTING = {"update": page.UPDATE, "renew": page.RENEW, "rotate": page.ROTATE}
RESTORING = {"kubernetes restore": page.RESTORE, "restore": blocks("recovery.md", "Restore")[0]}
OTHERS = {"set up": page.SET_UP, "revoke": page.REVOKE, "volume": page.REPLACE_VOLUME}
ALL = {name: block for name, (block, *_) in (REPLACING | BACKING_UP).items()} | RESTARTING | RESTORING | OTHERS


class Pasted(NamedTuple):
    status: int
    calls: list[str]


@pytest.fixture
def paste(tmp_path):
    """Return a function that runs a block on a machine whose files are below `tmp_path`, and all contain "old"."""
    for directory in ("vpn", "root/gw", "etc/conntrackd", "etc/raftstore", "etc/wireguard", "srv/raftstore"):
        (tmp_path / directory).mkdir(parents=True)

    def run(block, failing="", today="tuesday"):
        shutil.rmtree(tmp_path / "root/backups" / today, ignore_errors=True)
        bundles = [f"root/gw/{name}.bundle" for name in ("vpn-2", "witness")]
        for file in ("calls", "vpn.yaml", "vpn-monday.snap", *bundles, *(file for _, file, _ in REPLACING.values())):
            (tmp_path / file).write_text("" if file == "calls" else "old\n")
        block = re.sub(r"(?<=[ =])(?=/(root|etc|srv))", str(tmp_path), block)
        variables = {"PATH": "/usr/bin:/bin", "HOME": str(tmp_path), "FAILING": failing, "TODAY": today}
        done = subprocess.run(["bash", "-c", STAND_INS + page.HELPERS + block], cwd=tmp_path, env=variables, input=b"")
        calls = (tmp_path / "calls").read_text().splitlines()
        return Pasted(done.returncode, [call for call in calls if call != CLEAN_UP])

    return run


@pytest.mark.parametrize("name", ALL)
def test_a_block_fails_at_its_first_failure(paste, name):
    status, calls = paste(ALL[name])
    assert status == 0 and calls
    for call in calls:
        assert paste(ALL[name], failing=call) == (1, calls[: calls.index(call) + 1])


@pytest.mark.parametrize("name", REPLACING)
def test_a_file_is_replaced_only_by_a_complete_one(paste, tmp_path, name):
    block, file, needed = REPLACING[name]
    calls = paste(block).calls
    assert (tmp_path / file).read_text() == "new\n"
    for words in needed:
        [call] = [call for call in calls if words in call]
        paste(block, failing=call)
        assert (tmp_path / file).read_text() == "old\n"


@pytest.mark.parametrize("name", BACKING_UP)
def test_a_backup_leaves_the_previous_one_alone(paste, tmp_path, name):
    """The new one may be a valid backup of a loss."""
    block, files = BACKING_UP[name]
    paste(block, today="saturday")
    for file in files:
        (tmp_path / file.format("saturday")).write_text("good\n")
    paste(block, today="sunday")
    for file in files:
        assert [(tmp_path / file.format(day)).read_text() for day in ("saturday", "sunday")] == ["good\n", "new\n"]


@pytest.mark.parametrize("name", BACKING_UP)
def test_only_a_complete_backup_gets_its_name(paste, tmp_path, name):
    block, files = BACKING_UP[name]
    [saving] = [call for call in paste(block).calls if "snapshot save" in call]
    assert paste(block, failing=saving.replace("tuesday", "friday"), today="friday").status == 1
    assert not any((tmp_path / file.format("friday")).exists() for file in files)


def test_no_volume_is_deleted_before_the_choice_about_sessions_is_made(paste):
    status, calls = paste(f"unset sessions\n{page.RESTORE}")
    assert status == 1 and not any("delete" in call for call in calls)


@pytest.mark.parametrize("name", KEEPING)
def test_the_copy_of_a_replaced_file_survives_a_second_run(paste, tmp_path, name):
    block, file, _ = REPLACING[name]
    assert paste(block + block).status == 0
    assert (tmp_path / f"{file}.~1~").read_text() == "old\n"


def test_the_check_of_an_earlier_announce_program_is_kept(paste, tmp_path):
    check = tmp_path / "etc/raftstore/announce.check"
    check.write_text("old\n")
    assert paste(ANNOUNCE + ANNOUNCE).status == 0
    assert (check.read_text(), check.with_name("announce.check.~1~").read_text()) == ("new\n", "old\n")


def test_the_recipe_for_conntrackd_leaves_the_file_of_systemctl_edit_alone(paste, tmp_path):
    override = tmp_path / "etc/systemd/system/conntrackd.service.d/override.conf"
    override.parent.mkdir(parents=True)
    override.write_text("old\n")
    assert (paste(CONNTRACKD).status, override.read_text()) == (0, "old\n")


@pytest.mark.parametrize("name", RESTORING)
def test_a_restore_begins_by_inspecting_its_file(paste, name):
    assert paste(RESTORING[name]).calls[0].startswith("raftstore snapshot inspect ")


@pytest.mark.parametrize("name", RESTARTING)
def test_a_rollout_begins_by_checking_all_nodes(paste, name):
    rollout, *checks = paste(RESTARTING[name]).calls[:7]
    assert rollout.startswith("kubectl rollout status")
    assert [check.rpartition("/")[2] for check in checks if "condition=Ready" in check] == ["vpn-1", "vpn-2", "vpn-3"]


@pytest.mark.parametrize("name", RESTARTING)
def test_a_warning_of_status_prevents_no_rollout(paste, name):
    """`status` also fails for a certificate that is due, and only a rollout renews that."""
    assert paste(RESTARTING[name], failing="kubectl exec vpn-1 -- raftstore status").status == 0


def test_a_volume_is_deleted_only_after_the_other_pods_were_checked(paste):
    *checks, volume, pod = paste(page.REPLACE_VOLUME).calls
    assert [check.rpartition("/")[2] for check in checks if "condition=Ready" in check] == ["vpn-1", "vpn-3"]
    assert (volume.split()[-1], pod.split()[-1]) == ("pvc/data-vpn-2", "vpn-2")


def test_the_operators_key_leaves_the_cluster_after_a_failed_command(paste, tmp_path):
    paste("as_operator status", failing="kubectl exec vpn-operator -- raftstore status")
    assert (tmp_path / "calls").read_text().splitlines()[-1] == CLEAN_UP
