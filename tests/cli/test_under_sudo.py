"""Root runs commands on the files of a node that belongs to another user, who may have placed links among them."""

import asyncio
import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from raftstore import ClusterConfig, Node
from raftstore.cli.main import main
from raftstore.errors import RaftstoreError
from raftstore.manage.wireguard.key_files import KeyFiles
from raftstore.system.saved_text import SavedText
from raftstore.testing.files import SMALL_DISK, free_ports, temporary_directory, write_config
from raftstore.transport.certs import add_revoked, create_ca
from raftstore.wireguard.clients.keys import new_key
from tests.support.ordinary_user import as_user

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files to another user")

APP = 1500
RECOVER = ("recover", "--keep-sessions", "--node", "vpn-1", "--confirm", "the others are gone")
RENEW = ("cert", "renew", "vpn-1")
REFUSED = "root does not follow this link"
SECRET = "only-for-root\n"
WAIT_S = 60


def raftstore(*words: str) -> Result:
    return CliRunner().invoke(main, words, catch_exceptions=False)


def succeed(*words: str) -> None:
    result = raftstore(*words)
    assert result.exit_code == 0, result.output


def isolated(*words: str, as_app: bool) -> subprocess.CompletedProcess[str]:
    """Run a command in a process with a network of its own."""
    command = ["unshare", "--net", *(as_user(APP) if as_app else ()), sys.executable, "-m", "raftstore", *words]
    return subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S)


def run_node(*, bootstrap: bool = False, backup: bool = False) -> None:
    async def run() -> None:
        node = Node(ClusterConfig.load("cluster.conf"), "vpn-1", api=backup)
        await node.start(wait_ms=None)
        try:
            if bootstrap:
                await node.bootstrap()
            await node.wait_ready(WAIT_S * 1000)
            if backup:
                await asyncio.to_thread(succeed, "snapshot", "save", "../backup")
        finally:
            await node.stop()

    asyncio.run(run())


def give_to_app(top: Path) -> None:
    for path in (top, *top.rglob("*")):
        os.lchown(path, APP, APP)


def not_apps(top: Path) -> list[Path]:
    return [path for path in (top, *top.rglob("*")) if (path.lstat().st_uid, path.lstat().st_gid) != (APP, APP)]


def link_as_app(path: Path, target: Path) -> None:
    path.unlink(missing_ok=True)
    path.symlink_to(target)
    os.lchown(path, APP, APP)


def state_of(top: Path) -> dict[Path, tuple[int, bytes | None]]:
    return {path: (path.stat().st_uid, path.read_bytes() if path.is_file() else None) for path in top.rglob("*")}


@pytest.fixture
def home(monkeypatch) -> Iterator[Path]:
    """The working directory, with the certificates and the configuration of one node. All of it is the app's."""
    top = temporary_directory()
    top.chmod(0o755)
    made = top / "home"
    made.mkdir()
    monkeypatch.chdir(made)
    monkeypatch.delenv("SUDO_UID", raising=False)
    nodes = {"vpn-1": {"peer": f"127.0.0.1:{free_ports(1)[0]}"}}
    write_config(made / "cluster.conf", nodes, storage={**SMALL_DISK, "wal_segment_bytes": 4 << 20})
    create_ca("local").write("ca.pem", "ca.key")
    succeed(*RENEW)
    give_to_app(made)
    yield made
    shutil.rmtree(top)


@pytest.fixture
def data(home: Path) -> Path:
    """The node's data directory, after it has served."""
    run_node(bootstrap=True, backup=True)
    give_to_app(home)
    return home / "data" / "vpn-1"


@pytest.fixture
def private(home: Path) -> Path:
    """A directory that only root can enter, with the file `secret`."""
    made = home.with_name("private")
    made.mkdir(0o700)
    (made / "secret").write_text(SECRET)
    return made


# --- owners


def test_recover_keeps_the_owner_also_in_a_directory_of_root(data: Path) -> None:
    os.chown(data.parent, 0, 0)
    (data / "lock").unlink()
    succeed(*RECOVER)
    assert not_apps(data.parent) == [data.parent]


def test_a_restored_directory_belongs_to_the_owner_of_the_key(data: Path) -> None:
    shutil.rmtree(data)
    os.chown(data.parent, 0, 0)
    succeed("snapshot", "restore", "--keep-sessions", "../backup", "--node", "vpn-1")
    assert (data / "identity").exists()
    assert not_apps(data) == []


def test_a_node_that_root_runs_keeps_the_owner(home: Path) -> None:
    run_node(bootstrap=True)
    assert (home / "data/vpn-1/hard_state").exists()
    assert not_apps(home / "data") == []


@pytest.mark.parametrize(
    "words",
    [RENEW, ("cert", "revoke", "bob"), ("cert", "rotate-ca"), ("bundle", "vpn-1")],
    ids=" ".join,
)
def test_certificates_and_bundles_keep_the_owner(home: Path, words: tuple[str, ...]) -> None:
    before = state_of(home)
    raftstore(*words)  # `rotate-ca` and `revoke` would also like to reach the node.
    assert state_of(home) != before
    assert not_apps(home) == []


def test_init_gives_the_files_to_the_owner_of_an_existing_directory(home: Path) -> None:
    directory = home / "new"
    directory.mkdir()
    give_to_app(directory)
    succeed("init", "new", "--nodes", "1")
    assert (directory / "data/vpn-1/first_start").exists()
    assert not_apps(directory) == []


def test_archived_audit_files_keep_the_owner(data: Path) -> None:
    [first] = (data / "audit").iterdir()
    for number in (100, 200):
        shutil.copy(first, first.with_name(f"audit-{number:016}.jsonl"))
    give_to_app(data)
    succeed("audit", "archive", "../archive")
    assert Path("../archive/vpn-1", f"{first.name}.gz").exists()
    assert not_apps(Path("../archive")) == []


def test_the_gateways_key_files_keep_the_owner(home: Path) -> None:
    files = KeyFiles(home / "server.key")
    files.current.write_text(new_key())
    give_to_app(home)
    files.keep_new(new_key())
    files.replace_current(new_key())
    assert len(list(home.glob("server.key*"))) == 3
    assert not_apps(home) == []


def test_a_renewed_key_stays_readable_through_its_group(home: Path) -> None:
    key = home / "vpn-1.key"
    os.chown(key, 0, APP)
    key.chmod(0o640)
    succeed(*RENEW)
    assert (key.stat().st_uid, key.stat().st_gid, key.stat().st_mode & 0o777) == (0, APP, 0o640)


def test_the_successor_of_a_ca_key_that_is_kept_from_the_node_is_kept_too(home: Path) -> None:
    os.chown("ca.key", 0, 0)
    raftstore("cert", "rotate-ca")
    assert {path.name for path in not_apps(home)} == {"ca.key", "ca-new.key"}


def test_the_key_of_a_person_does_not_go_to_the_owner_of_the_working_directory(home: Path) -> None:
    succeed("cert", "client", "bob")
    assert (home / "bob.key").stat().st_uid == 0


# --- links


@pytest.mark.parametrize("name", ["lock", "audit/audit-0000000000000001.jsonl"])
def test_recover_does_not_write_through_a_link(data: Path, private: Path, name: str) -> None:
    link_as_app(data / name, private / "secret")
    before = state_of(private)
    assert REFUSED in raftstore(*RECOVER).output
    assert state_of(private) == before


def test_recover_does_not_write_through_a_hard_link(data: Path, private: Path) -> None:
    (data / "lock").unlink()
    (data / "lock").hardlink_to(private / "secret")
    assert REFUSED in raftstore(*RECOVER).output
    assert (private / "secret").read_text() == SECRET


def test_neither_restore_nor_a_node_creates_a_directory_behind_a_link(data: Path, private: Path) -> None:
    shutil.rmtree(data.parent)
    link_as_app(data.parent, private)
    assert REFUSED in raftstore("snapshot", "restore", "--keep-sessions", "../backup", "--node", "vpn-1").output
    with pytest.raises(RaftstoreError, match=REFUSED):
        run_node(bootstrap=True)
    assert os.listdir(private) == ["secret"]


@pytest.mark.parametrize("words", [("cert", "revoke", "bob"), ("bundle", "vpn-1")], ids=" ".join)
def test_a_secret_is_not_taken_for_the_revocations(home: Path, private: Path, words: tuple[str, ...]) -> None:
    link_as_app(home / "revoked", private / "secret")
    before = state_of(home), state_of(private)
    assert REFUSED in raftstore(*words).output
    assert (state_of(home), state_of(private)) == before


def test_a_secret_is_not_archived(data: Path, private: Path) -> None:
    for number in (100, 200):
        (data / f"audit/audit-{number:016}.jsonl").touch()
    link_as_app(data / "audit/audit-0000000000000001.jsonl", private / "secret")
    assert REFUSED in raftstore("audit", "archive", "../archive").output
    assert list(Path("../archive").rglob("*.gz")) == []


def test_another_key_is_not_copied_or_replaced_as_the_gateways_key(home: Path, private: Path) -> None:
    (private / "secret").write_text(new_key())
    link_as_app(home / "server.key", private / "secret")
    before = state_of(home), state_of(private)
    with pytest.raises(OSError, match=REFUSED):
        KeyFiles(home / "server.key").replace_current(new_key())
    assert (state_of(home), state_of(private)) == before


def test_cluster_conf_is_not_edited_through_a_link(home: Path, private: Path) -> None:
    link_as_app(home / "cluster.conf", private / "secret")
    with pytest.raises(OSError, match=REFUSED):
        SavedText(b"").overwrite(home / "cluster.conf", b"changed")
    assert (private / "secret").read_text() == SECRET


def test_a_link_in_the_place_of_a_key_is_replaced(home: Path, private: Path) -> None:
    link_as_app(home / "vpn-1.key", private / "secret")
    before = state_of(private)
    succeed(*RENEW)
    assert state_of(private) == before
    assert not_apps(home) == []


@pytest.mark.parametrize("caller", [0, APP + 1])
def test_the_links_of_root_and_of_the_caller_of_sudo_work(data: Path, monkeypatch, caller: int) -> None:
    monkeypatch.setenv("SUDO_UID", str(caller))
    volume = data.parent.rename(Path("../volume").resolve())
    (volume / "revoked").touch()
    give_to_app(volume)
    for link, target in (("data", "../volume"), ("revoked", volume / "revoked")):
        os.symlink(target, link)
        os.lchown(link, caller, caller)
    succeed(*RECOVER)
    add_revoked("ca.pem", ["bob"], datetime.now(UTC))
    assert len(list(volume.glob("vpn-1*"))) == 2
    assert (volume / "revoked").read_text().startswith("bob ")
    assert not_apps(volume) == []


def test_a_node_of_root_starts_behind_the_link_of_another_user(data: Path) -> None:
    volume = data.parent.rename(Path("../volume").resolve())
    for path in volume.rglob("*"):
        os.chown(path, 0, 0)
    link_as_app(data.parent, volume)
    run_node()
    assert {path.stat().st_uid for path in volume.rglob("*")} == {0}


# --- advice


@pytest.mark.real_clock
@pytest.mark.parametrize("name", ["data/vpn-1", "data/vpn-1/hard_state", "vpn-1.key"])
def test_a_node_names_the_owner_and_the_chown(data: Path, name: str) -> None:
    os.chown(name, 0, 0)
    node = isolated("run", "--node", "vpn-1", as_app=True)
    assert node.returncode != 0
    assert f"{name} belongs to root" in node.stderr
    [command] = re.findall(r"chown [^)\n]+", node.stderr)
    subprocess.run(command, shell=True, check=True)
    assert Path(name).stat().st_uid == APP


@pytest.mark.real_clock
@pytest.mark.parametrize(
    ("name", "as_app", "verdict"),
    [("data/vpn-1", True, "problem"), ("vpn-1.key", True, "problem"), ("data/vpn-1/hard_state", False, "warning")],
)
def test_doctor_names_the_owner_and_the_chown(data: Path, name: str, as_app: bool, verdict: str) -> None:
    def findings() -> list[dict[str, str]]:
        report = json.loads(isolated("doctor", "--node", "vpn-1", "-o", "json", as_app=as_app).stdout)
        return [check for check in report["checks"] if check["name"] == "owner"]

    os.chown(name, 0, 0)
    [check] = findings()
    assert check["verdict"] == verdict
    assert f"{name} belongs to root" in check["detail"]
    subprocess.run(check["remedy"].partition("run as root: ")[2], shell=True, check=True)
    assert findings() == []
