"""A command that is ended at any point loses no secret silently, and passes off no part as the whole."""

import gzip
import json
import re
import socket
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from signal import SIGHUP, SIGINT, SIGKILL, SIGTERM
from typing import NamedTuple

import pytest

from raftstore.manage.certificates.issuing import certify
from raftstore.transport.certs import Issued, create_ca
from raftstore.wireguard.clients.entry import CLIENTS
from raftstore.wireguard.clients.keys import new_key, public_key
from tests.cli.ending_rig import (
    EVENTS,
    Desk,
    Ended,
    at_answer,
    at_sync,
    backup,
    closed_pipe,
    closed_stderr,
    closed_stdout,
    ctrl_c_in_pipeline,
    disk_full_at,
    full_stdout,
    lost_answer,
    node_fails,
    node_stops,
    reader_leaves,
    stdout_fills_up,
    stdout_on_full_disk,
)
from tests.cli.wireguard_rig import OTHER_KEY, entries, table, value
from tests.support.fake_cluster import WAIT_S, cli

pytestmark = pytest.mark.real_clock

NODES = ("vpn-1", "vpn-2", "vpn-3")
AUDIT_FILE = b"any events\n"
ONLY_A_KEY_FITS = 400  # bytes. A certificate is longer.


class Trial(NamedTuple):
    """A command that has ended, and what there was before it."""

    desk: Desk
    words: list[str]
    ended: Ended
    files: dict[str, bytes]
    table: dict[str, bytes]

    @property
    def live_key(self) -> str:
        return entries(self.desk.cluster)[self.words[2]].key

    def rerun(self) -> int:
        return cli(*self.words).exit_code


# ---- what must hold afterwards


def nothing_changed(trial: Trial) -> None:
    assert (trial.desk.files(), table(trial.desk.cluster)) == (trial.files, trial.table)


def key_is_in_file(trial: Trial) -> None:
    assert trial.desk.files().keys() - trial.files.keys() == {"new.conf"}
    assert trial.rerun() == 2
    assert public_key(*value(trial.desk.files()["new.conf"].decode(), "PrivateKey")) == trial.live_key


def key_was_printed(trial: Trial) -> None:
    assert [public_key(key) for key in value(trial.ended.stdout, "PrivateKey")] == [trial.live_key]


def key_is_in_json(trial: Trial) -> None:
    body = json.loads(trial.ended.stdout)
    assert (body["outcome"], public_key(*value(body["configuration"], "PrivateKey"))) == ("unknown", trial.live_key)


def advice_repairs(trial: Trial) -> None:
    assert table(trial.desk.cluster) != trial.table
    [advice] = re.findall("Run: raftstore (.*)", trial.ended.stderr)
    assert public_key(*value(cli(*advice.split()).stdout, "PrivateKey")) == trial.live_key


def server_key_is_kept(trial: Trial) -> None:
    expected = entries(trial.desk.cluster)["alice"].server_key
    assert public_key(trial.desk.files()["server.key.new"].decode().strip()) == expected
    assert trial.rerun() == 0


def can_be_repeated(trial: Trial) -> None:
    assert not [name for name in trial.desk.files() if ".part-" in name]
    assert trial.rerun() == 0


def nothing_is_left(trial: Trial) -> None:
    nothing_changed(trial)
    can_be_repeated(trial)


def next_run_cleans_up(trial: Trial) -> None:
    assert trial.rerun() == 0
    assert trial.desk.files().keys() - trial.files.keys() == {trial.words[2]}


def all_are_renewed(trial: Trial) -> None:
    for name in NODES:
        renewed = Issued.read(f"{name}.pem", f"{name}.key")
        assert renewed.key_pem != trial.files[f"{name}.key"]


def all_are_bundled(trial: Trial) -> None:
    assert trial.desk.files().keys() - trial.files.keys() == {f"{name}.bundle" for name in NODES}


def cluster_is_written(trial: Trial) -> None:
    assert {"new/cluster.conf", "new/vpn-3.bundle"} <= trial.desk.files().keys()


def member_gets_its_files(trial: Trial) -> None:
    assert trial.rerun() == 0
    Issued.read("vpn-4.pem", "vpn-4.key")


def trail_is_archived_next_time(trial: Trial) -> None:
    assert trial.rerun() == 0
    new = {name: data for name, data in trial.desk.files().items() if name not in trial.files}
    assert new.pop("data/vpn-2/audit/archived-1-2") == b""
    assert [gzip.decompress(data) for data in new.values()] == [AUDIT_FILE] * 2


def can_be_resumed(trial: Trial) -> None:
    [after] = re.findall(r"--after (\d+)", trial.ended.stderr)
    lines = (trial.ended.stdout + cli("audit", "tail", "--after", after).stdout).splitlines()
    assert [int(line.split()[0]) for line in lines] == list(range(1, EVENTS + 1))


# ---- the table: each command with its endings, and for each the exit status, the message, and what must hold

UNCHANGED = "Nothing was changed"
KEPT = "may be in effect, so new.conf is kept"
PRINTED = "may be in effect, so it was printed"
LOST = "its private key is lost"
FULL = "No space left on device"
TOO_LARGE = "File too large"
SILENCE = ""

INTO_FILE = [
    (closed_pipe, 141, "new.conf holds it", key_is_in_file),
    (disk_full_at(20), 1, UNCHANGED, nothing_is_left),
    (at_answer(SIGINT), 1, KEPT, key_is_in_file),
    (at_answer(SIGTERM), -SIGTERM, KEPT, key_is_in_file),
    (lost_answer, 5, KEPT, key_is_in_file),
]
ONTO_STDOUT = [
    (closed_pipe, 1, UNCHANGED, nothing_changed),
    (stdout_on_full_disk, 1, UNCHANGED, nothing_changed),
    (ctrl_c_in_pipeline, 1, LOST, advice_repairs),
    (at_answer(SIGINT), 1, PRINTED, key_was_printed),
    (at_answer(SIGTERM), -SIGTERM, PRINTED, key_was_printed),
    (lost_answer, 5, PRINTED, key_was_printed),
]
QUIET_END = (closed_pipe, 141, SILENCE, nothing_changed)
READ_ONLY = [QUIET_END, (full_stdout, 1, FULL, nothing_changed)]
WRITING_KEYS = [
    (disk_full_at(ONLY_A_KEY_FITS), 1, TOO_LARGE, nothing_is_left),
    (at_sync(2, SIGTERM), -SIGTERM, "Aborted", nothing_is_left),
]
COMMANDS = {
    "wireguard add bob --file new.conf": [
        *INTO_FILE,
        (at_answer(SIGKILL), -SIGKILL, SILENCE, key_is_in_file),
        (node_fails, 1, KEPT, key_is_in_file),
    ],
    "wireguard set alice --new-key --file new.conf": INTO_FILE,
    "wireguard add bob": ONTO_STDOUT,
    "wireguard set alice --new-key": [
        *ONTO_STDOUT,
        (closed_stdout, 1, UNCHANGED, nothing_changed),
        (closed_stderr, 0, SILENCE, key_was_printed),
        (full_stdout, 1, UNCHANGED, nothing_changed),
        (stdout_fills_up, 1, LOST, advice_repairs),
    ],
    "wireguard set alice --new-key --qr": [(closed_pipe, 1, UNCHANGED, nothing_changed)],
    "wireguard add bob -o json": [(lost_answer, 5, PRINTED, key_is_in_json), (reader_leaves, 1, LOST, advice_repairs)],
    "wireguard rotate-key --yes": [
        (disk_full_at(20), 1, f"server.key.new: {TOO_LARGE}", nothing_is_left),
        (at_answer(SIGTERM), -SIGTERM, "not finished", server_key_is_kept),
        (lost_answer, 5, "not finished", server_key_is_kept),
    ],
    "wireguard import old.conf": [(lost_answer, 5, "outcome unknown", can_be_repeated)],
    "wireguard export": [QUIET_END, (stdout_fills_up, 1, TOO_LARGE, nothing_changed)],
    "init new --host 192.0.2.1 --host 192.0.2.2 --host 192.0.2.3": [
        *WRITING_KEYS,
        (at_sync(9, SIGINT), 1, "Aborted", nothing_is_left),
        (at_sync(11, SIGTERM), -SIGTERM, "Aborted", nothing_is_left),
        (closed_pipe, 141, SILENCE, cluster_is_written),
    ],
    "cert client carol": [*WRITING_KEYS, (at_sync(2, SIGINT), 1, "Aborted", nothing_is_left)],
    "cert renew vpn-1 vpn-2 vpn-3": [*WRITING_KEYS, (closed_pipe, 141, SILENCE, all_are_renewed)],
    "cert rotate-ca": WRITING_KEYS,
    "bundle": [
        (disk_full_at(20), 1, f"vpn-1.bundle: {TOO_LARGE}", nothing_is_left),
        (at_sync(1, SIGTERM), -SIGTERM, "Aborted", nothing_is_left),
        (closed_pipe, 141, SILENCE, all_are_bundled),
    ],
    "member add vpn-4 127.0.0.1:7404": [
        (at_sync(3, SIGTERM), -SIGTERM, "Aborted", can_be_repeated),
        (lost_answer, 5, "outcome unknown", member_gets_its_files),
    ],
    "snapshot save monday.snap": [
        (disk_full_at(20), 1, f"monday.snap: {TOO_LARGE}", nothing_is_left),
        (at_answer(SIGINT), 1, "Aborted", nothing_is_left),
        (at_answer(SIGTERM), -SIGTERM, "Aborted", nothing_is_left),
        (at_answer(SIGHUP), -SIGHUP, "Aborted", nothing_is_left),
        (at_answer(SIGKILL), -SIGKILL, SILENCE, next_run_cleans_up),
        (lost_answer, 1, "the connection broke", nothing_is_left),
    ],
    "snapshot save -": [
        (closed_pipe, 1, "the backup is incomplete", nothing_changed),
        (full_stdout, 1, FULL, nothing_changed),
        (node_fails, 1, "the connection broke", nothing_changed),
    ],
    "snapshot restore old.snap --keep-sessions --node solo --config solo.conf": [
        (disk_full_at(20), 1, TOO_LARGE, nothing_is_left),
        (at_sync(2, SIGTERM), -SIGTERM, "Aborted", nothing_is_left),
    ],
    "audit archive": [
        (disk_full_at(5), 1, TOO_LARGE, trail_is_archived_next_time),
        (at_sync(3, SIGTERM), -SIGTERM, "Aborted", trail_is_archived_next_time),
    ],
    "audit tail": [
        *READ_ONLY,
        (at_answer(SIGINT), 1, "Aborted", nothing_changed),
        (lost_answer, 1, "if a pager", can_be_resumed),
        (node_stops, 1, "incomplete", can_be_resumed),
    ],
    "audit tail --session alice": [(node_stops, 1, "incomplete", nothing_changed)],
    "audit tail --follow": [
        QUIET_END,
        (at_answer(SIGINT), 0, SILENCE, nothing_changed),
        (at_answer(SIGTERM), -SIGTERM, SILENCE, nothing_changed),
        (node_stops, 1, "stopped answering", can_be_resumed),
    ],
    "status": READ_ONLY,
    "status --watch": [QUIET_END],
    "example alerts.yml": READ_ONLY,
    "demo": [QUIET_END],
    "openapi": [QUIET_END],
    "--help": [QUIET_END],
    "session get nobody -o json": [(closed_pipe, 4, "SESSION_NOT_FOUND", nothing_changed)],
}


@pytest.fixture
def desk(gateways, monkeypatch) -> Iterator[Desk]:
    """A directory with every input, and a cluster with the client alice. Commands ask vpn-1 while it runs."""
    monkeypatch.chdir(gateways.path.parent)
    for name in NODES[1:]:
        gateways.nodes[name].is_ready = False
        gateways.nodes[name].log = gateways.nodes["vpn-1"].log
    ca = create_ca("test")
    ca.write("ca.pem", "ca.key")
    for name in NODES:
        certify(ca, gateways.config, name)
    peer = f"[Peer]\nPublicKey = {OTHER_KEY}\nAllowedIPs = 10.0.0.12/32\n"
    server_key = Path("server.key").read_text()
    Path("old.conf").write_text(f"[Interface]\nPrivateKey = {server_key}{peer}")
    assert gateways.run("wireguard", "add", "alice").exit_code == 0
    Path("old.snap").write_bytes(backup())
    audit_dir = gateways.config.node("vpn-2").audit_dir
    audit_dir.mkdir(parents=True)
    for first in range(1, 5):
        (audit_dir / f"audit-{first:016d}.jsonl").write_bytes(AUDIT_FILE)
    with socket.socket() as unused:  # A restore makes sure that no node listens on its port.
        unused.bind(("127.0.0.1", 0))
        node = f'[[node]]\nid = "solo"\npeer = "127.0.0.1:{unused.getsockname()[1]}"\n'
        Path("solo.conf").write_text(f'cluster = "test"\n[storage]\nwal_segment_bytes = 4194304\n{node}')
        yield Desk(gateways, monkeypatch)


@pytest.mark.parametrize(
    ("command", "ending", "status", "message", "check"),
    [
        pytest.param(command, *row, id=f"{command}: {row[0].__name__}")
        for command, rows in COMMANDS.items()
        for row in rows
    ],
)
def test_an_ended_command_accounts_for_its_work(
    desk: Desk, command: str, ending, status: int, message: str, check: Callable[[Trial], None]
) -> None:
    files, clients = desk.files(), table(desk.cluster)
    ended = ending(desk, command.split())
    check(Trial(desk, command.split(), ended, files, clients))
    assert ended.status == status, ended.stderr
    assert message in ended.stderr if message else not ended.stderr
    assert not re.search("Traceback|Exception|PrivateKey", ended.stderr)


def test_a_pipe_gets_each_round_of_a_watch(desk: Desk) -> None:
    with desk.start(["status", "--watch"]) as process:
        deadline = threading.Timer(WAIT_S, process.kill)
        deadline.start()
        try:
            for _ in range(2):
                assert any("The cluster serves." in line for line in process.stdout)
        finally:
            deadline.cancel()
            process.kill()


def test_a_watch_prints_json_once(desk: Desk) -> None:
    ended = desk.run(["status", "--watch", "-o", "json"])
    assert (ended.status, json.loads(ended.stdout)["notes"]) == (0, ["The cluster serves."])


def test_a_filter_that_hides_the_newest_event_is_no_error(desk: Desk) -> None:
    assert desk.run(["audit", "tail", "--session", "alice"]) == (0, "", "")


def test_nohup_still_protects_a_command(desk: Desk) -> None:
    def hang_up(process) -> None:
        process.send_signal(SIGHUP)
        desk.go_on()

    ignoring = "signal.signal(signal.SIGHUP, signal.SIG_IGN)\n"
    assert desk.disturb(["snapshot", "save", "monday.snap"], hang_up, prelude=ignoring).status == 0


def test_a_second_backup_to_the_same_name_leaves_the_first_alone(desk: Desk) -> None:
    def save_too(_process) -> None:
        assert cli("snapshot", "save", "monday.snap").exit_code == 1
        desk.go_on()

    assert desk.disturb(["snapshot", "save", "monday.snap"], save_too).status == 0
    assert cli("snapshot", "inspect", "monday.snap").exit_code == 0


@pytest.mark.parametrize("options", [(), ("--file", "bob.conf")], ids=["stdout", "file"])
def test_an_add_that_loses_its_address_delivers_only_the_next_one(desk: Desk, monkeypatch, options) -> None:
    change_table = desk.node.change_table

    async def after_a_rival(version, changes):
        monkeypatch.setattr(desk.node, "change_table", change_table)
        rival = json.loads(changes[CLIENTS + "bob"]) | {"key": public_key(new_key())}
        await change_table(version, {CLIENTS + "rival": json.dumps(rival).encode()})
        return await change_table(version, changes)

    monkeypatch.setattr(desk.node, "change_table", after_a_rival)
    result = cli("wireguard", "add", "bob", *options)
    text = (desk.directory / "bob.conf").read_text() if options else result.stdout
    clients = entries(desk.cluster)
    assert (result.exit_code, clients["bob"].addresses != clients["rival"].addresses) == (0, True)
    assert [address.partition("/")[0] for address in value(text, "Address")] == list(clients["bob"].addresses)
