"""`raftstore audit owner`, `verify` and `head` on a machine without audit files, through the API of each node."""

import json
import os
import shutil
import threading
from types import SimpleNamespace

import pytest

from raftstore import manage
from raftstore.audit.archive import archive_files
from raftstore.audit.lines import is_compressed
from raftstore.audit.read import list_files
from raftstore.client import RequestFailed
from raftstore.config import reserves
from raftstore.errors import InvalidArgument, Unavailable
from raftstore.manage.audit import trails as audit_trails
from raftstore.node.http import audit_files
from raftstore.ownership.records import ATTACHED
from tests.cli.audit_rig import EVENING_MS, FORGED, HISTORY, compress, event, write
from tests.support.fake_cluster import CONFIG, WAIT_S, cli

pytestmark = pytest.mark.real_clock

NODES = ("vpn-1", "vpn-2", "vpn-3")
OWNER = ("owner", "alice", "--at", "2025-12-17 20:15Z")
AGREE = "agree on all events that they share."
MOVED_ELSEWHERE = (*HISTORY[:2], [HISTORY[2][0] | {"owner": "vpn-3"}, *HISTORY[2][1:]], *HISTORY[3:])


class Desk:
    """A directory with nothing but cluster.conf and the CA, and the three nodes that it reaches."""

    def __init__(self, cluster, directory):
        self.cluster = cluster
        self.home = cluster.path.parent
        self.path = directory / "cluster.conf"
        cli("init", str(self.home / "made"), "--cluster", "test")
        for name in NODES:
            for ending in ("pem", "key"):
                shutil.copy(self.home / "made" / f"{name}.{ending}", self.home)
            self.rewrite(name)
        directory.mkdir()
        shutil.copy(self.home / "made/ca.pem", directory)
        self.path.write_text(CONFIG.replace("unix:", f"unix:{self.home}/"))

    def files(self, name):
        return list_files(self.cluster.config.node(name).audit_dir)

    def rewrite(self, name, **options):
        directory = self.cluster.config.node(name).audit_dir
        shutil.rmtree(directory, ignore_errors=True)
        write(directory, node=name, **options)

    def edit(self, name, true, false):
        [path] = [path for path in self.files(name) if true in path.read_bytes()]
        path.write_bytes(path.read_bytes().replace(true, false))

    def archive(self, name):
        return archive_files(self.cluster.config.node(name).audit_dir, self.cluster.config.archive_of(name))

    def audit(self, *arguments):
        return cli("audit", *arguments, "-c", str(self.path))

    def ask(self, work):
        async def run():
            async with manage.Cluster(self.path, "vpn-1").connect() as client:
                return await work(client)

        return self.cluster.on_loop(run())


@pytest.fixture
def desk(cluster, tmp_path):
    return Desk(cluster, tmp_path / "desk")


def test_all_nodes_agree_although_one_has_archived_and_one_has_a_gap(desk, monkeypatch):
    monkeypatch.setattr(audit_trails, "PIECE_BYTES", 300)  # Lines and archives then span several chunks.
    desk.rewrite("vpn-3", skipped=[6])
    assert desk.archive("vpn-1") > 0
    result = desk.audit("verify")
    assert (result.exit_code, result.stdout.splitlines()[-1]) == (0, f"vpn-1, vpn-2, vpn-3 {AGREE}")
    trails = json.loads(desk.audit("verify", "-o", "json").stdout)["trails"]
    assert [(trail["first"], trail["last"], len(trail["gaps"])) for trail in trails] == [
        (1, 9, 0),
        (1, 9, 0),
        (1, 9, 1),
    ]

    result = desk.audit(*OWNER)
    local = desk.cluster.run("audit", *OWNER).stdout
    assert local.startswith("vpn-2 owned alice")
    assert (result.exit_code, result.stdout) == (0, f"{local}vpn-1, vpn-2, vpn-3 agree.\n")


def test_local_files_are_used_unless_a_flag_says_otherwise(desk):
    assert "has no audit files here" in desk.audit("verify", "--local").stderr
    assert desk.audit("verify", "--api", str(desk.files("vpn-1")[0])).exit_code == 2
    desk.cluster.stop()
    assert desk.cluster.run("audit", "verify").exit_code == 0
    for result in (desk.cluster.run("audit", "verify", "--api"), desk.audit(*OWNER), desk.audit("head")):
        assert (result.exit_code, "no node answers" in result.stderr) == (1, True)


def test_a_lagging_node_is_not_reported_as_divergent(desk):
    desk.rewrite("vpn-3", history=HISTORY[:2])
    result = desk.audit("verify")
    assert (result.exit_code, f"vpn-1, vpn-2, vpn-3 {AGREE}" in result.stdout) == (0, True)
    result = desk.audit(*OWNER)
    assert (result.exit_code, result.stdout.startswith("vpn-2 owned alice")) == (0, True)
    assert "vpn-1, vpn-2 agree.\nvpn-3 cannot confirm this" in result.stdout
    result = desk.audit("head")
    assert (result.exit_code, [json.loads(line)["number"] for line in result.stdout.splitlines()]) == (0, [9, 9, 2])

    desk.rewrite("vpn-2", history=HISTORY[:2])
    result = desk.audit(*OWNER)
    assert (result.exit_code, "Only vpn-1 confirms this." in result.stdout) == (6, True)


def test_trails_that_share_nothing_do_not_agree(desk):
    desk.rewrite("vpn-3", history=HISTORY[:1])
    for name in NODES[:2]:
        for path in desk.files(name)[:-1]:
            path.unlink()
    result = desk.audit("verify", "-o", "json")
    report = json.loads(result.stdout)
    assert (result.exit_code, report["agree"], report["differences"]) == (6, [["vpn-1", "vpn-2"]], [])
    assert "vpn-1 and vpn-3 share no batch" in report["not_compared"][0]


@pytest.mark.parametrize("command", [("verify",), OWNER, ("head",)])
def test_a_node_that_is_down_is_named(desk, command):
    desk.cluster.stop("vpn-2")
    result = desk.audit(*command)
    assert (result.exit_code, "vpn-2 could not be queried" in result.output) == (6, True)
    assert "vpn-1, vpn-3 agree" in result.output
    assert desk.audit(*command, "--node", "vpn-1").exit_code == 0


@pytest.mark.parametrize("with_new_chain", [False, True])
@pytest.mark.parametrize("name", ["vpn-1", "vpn-3"])
def test_an_edited_node_is_named_with_the_first_event(desk, name, with_new_chain):
    if with_new_chain:
        desk.rewrite(name, history=MOVED_ELSEWHERE)
    else:
        desk.edit(name, b'"FROZEN","vpn-2",2', b'"FROZEN","vpn-3",2')
    others = ", ".join(other for other in NODES if other != name)
    difference = f"{name} differs from {others}, first at event 3"
    result = desk.audit("verify")
    assert (result.exit_code, result.stdout.splitlines()[-2:]) == (1, [difference, f"{others} {AGREE}"])
    for result in (desk.audit(*OWNER), desk.cluster.run("audit", *OWNER)):
        assert (result.exit_code, result.stdout, difference in result.stderr) == (1, "", True)
    if with_new_chain:
        result = desk.audit("head")
        assert (result.exit_code, f"{name} differs from {others}" in result.stderr) == (1, True)


def test_a_node_cannot_evade_the_comparison_with_events_that_no_other_node_has(desk):
    padding = [[event(1, "Refused", "ghost", None, 0, 0)] * 20]
    claim = [[event(2, "SessionCreated", "alice", "vpn-3", 1, ATTACHED)]]
    desk.rewrite("vpn-3", history=[*padding, *claim])
    desk.files("vpn-3")[0].unlink()
    result = desk.audit(*OWNER)
    assert (result.exit_code, result.stdout, "contradict each other" in result.stderr) == (1, "", True)


def test_a_node_cannot_answer_with_the_files_or_the_key_of_another(desk):
    desk.rewrite("vpn-2")
    write(desk.home / "other", node="vpn-1")
    shutil.copytree(desk.home / "other", desk.files("vpn-2")[0].parent, dirs_exist_ok=True)
    result = desk.audit("verify")
    assert (result.exit_code, "vpn-2: these are the files of 'vpn-1'" in result.stdout) == (1, True)

    desk.rewrite("vpn-2")
    for ending in ("pem", "key"):
        shutil.copy(desk.home / f"vpn-1.{ending}", desk.home / f"vpn-2.{ending}")
    result = desk.audit("head")
    assert (result.exit_code, [json.loads(line)["node"] for line in result.stdout.splitlines()]) == (
        1,
        ["vpn-1", "vpn-3"],
    )


def test_a_node_is_asked_only_once_for_each_chunk(desk, monkeypatch):
    """Otherwise it could show a false event to the search, and the true one to the verifier."""
    asked = []
    read = audit_files.AuditFileHandlers._piece
    monkeypatch.setattr(audit_files.AuditFileHandlers, "_piece", lambda *piece: asked.append(piece) or read(*piece))
    assert desk.audit(*OWNER).exit_code == 0
    assert 0 < len(asked) == len(set(asked))


def test_heads_from_the_nodes_prove_that_history_was_not_rewritten(desk):
    with desk.files("vpn-1")[-1].open("a") as newest:
        newest.write("[10,8,0,17660")  # as left by a running writer
    result = desk.audit("head")
    assert (result.exit_code, result.stderr) == (0, "vpn-1, vpn-2, vpn-3 agree.\n")
    heads = desk.path.with_name("heads")
    heads.write_text(result.stdout)
    result = desk.audit("verify", "--against", str(heads))
    assert (result.exit_code, "has not been rewritten" in result.stdout) == (0, True)
    for name in NODES:
        desk.rewrite(name, history=FORGED)
    assert desk.audit("verify").exit_code == 0
    result = desk.audit("verify", "--against", str(heads))
    assert (result.exit_code, result.stdout.count("history was rewritten since")) == (1, 3)


def test_a_truncated_archive_is_damage_and_affects_no_other_node(desk):
    desk.archive("vpn-2")
    cut = min((desk.home / "archive/vpn-2").iterdir())
    cut.write_bytes(cut.read_bytes()[:-9])
    result = desk.audit("verify")
    assert (result.exit_code, f"vpn-2/{cut.name}: this compressed file is damaged" in result.stdout) == (1, True)
    assert f"vpn-1, vpn-3 {AGREE}" in result.stdout


def test_a_trail_verifies_while_its_node_compresses_it(desk, monkeypatch):
    """The files of vpn-1 are compressed from the start, and those of the others after they were listed."""
    directories = [desk.files(name)[0].parent for name in NODES]
    compress(directories[0])
    each = audit_trails.Trails.each

    def compress_first(trails, work):
        for directory in directories:
            compress(directory)
        return each(trails, work)

    monkeypatch.setattr(audit_trails.Trails, "each", compress_first)
    result = desk.audit("verify", "-o", "json")
    assert result.exit_code == 0, result.output
    assert [(trail["first"], trail["last"]) for trail in json.loads(result.stdout)["trails"]] == [(1, 9)] * 3
    assert all(is_compressed(desk.files(name)[0]) for name in NODES)


def test_the_copies_do_not_fill_the_disk(desk, monkeypatch):
    monkeypatch.setattr(
        shutil, "disk_usage", lambda _: SimpleNamespace(total=64 << 20, free=audit_trails.SPARE_BYTES_MIN)
    )
    result = desk.audit("verify")
    assert (result.exit_code, "Set TMPDIR" in result.stderr) == (1, True)


def test_the_copies_leave_a_reserve_only_where_a_node_is_installed(desk, monkeypatch, tmp_path):
    monkeypatch.setattr(reserves, "INSTALLED", tmp_path / "installed")
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=1 << 40, free=300 << 20))
    commands = (("verify",), ("head",), OWNER)
    assert [desk.audit(*command).exit_code for command in commands] == [0, 0, 0]
    reserves.INSTALLED.mkdir()
    for command in commands:
        result = desk.audit(*command)
        assert (result.exit_code, "must stay free for a node" in result.stderr) == (1, True)


def test_a_lost_archive_fails_although_the_other_nodes_have_its_events(desk):
    desk.archive("vpn-2")
    shutil.rmtree(desk.home / "archive/vpn-2")
    result = desk.audit("verify")
    assert (result.exit_code, "vpn-2: events 1 to 7 were archived, but" in result.stdout) == (1, True)
    assert desk.cluster.run("audit", "forget", "--node", "vpn-2", "--to", "7").exit_code == 0
    assert desk.audit("verify").exit_code == 0


def test_archived_files_beyond_the_longest_list_are_not_missing(desk, monkeypatch):
    desk.archive("vpn-2")
    monkeypatch.setattr(audit_files, "FILES_LISTED_MAX", 3)
    assert desk.audit("verify").exit_code == 0


def test_a_node_of_the_last_release_reports_no_record(desk, monkeypatch):
    desk.archive("vpn-2")
    monkeypatch.setattr(audit_files, "AuditFilesJson", lambda files, archived: {"files": files})
    assert desk.audit("verify").exit_code == 0


def test_only_regular_audit_files_are_served(desk):
    names = [path.name for path in desk.files("vpn-1")]
    directory = desk.files("vpn-1")[0].parent
    link, pipe = (directory / f"audit-{number:016d}.jsonl" for number in (98, 99))
    link.symlink_to(desk.home / "vpn-1.key")
    os.mkfifo(pipe)
    assert sorted(desk.ask(lambda client: client.audit_files())) == names
    for name in ("../../../vpn-1.key", str(desk.home / "vpn-1.key"), f"{names[0]}\n", f"../audit/{names[0]}", "\0"):
        with pytest.raises(InvalidArgument, match="name"):
            desk.ask(lambda client, name=name: client.audit_piece(name, 0))
    for path in (link, pipe):
        with pytest.raises(RequestFailed, match="HTTP 500"):
            desk.ask(lambda client, path=path: client.audit_piece(path.name, 0))


def test_a_hung_disk_blocks_a_few_requests_but_not_the_node(desk, monkeypatch):
    is_back = threading.Event()
    monkeypatch.setattr(audit_files, "FILE_JOB_TIMEOUT_S", 0.01)
    monkeypatch.setattr(audit_files, "_sizes", lambda *_: is_back.wait(WAIT_S) and {})
    try:
        for said in ["were not read within"] * audit_files.FILE_JOBS_OF_ONE_MAX + ["try again later"]:
            with pytest.raises(Unavailable, match=said):
                desk.ask(lambda client: client.audit_files())
        assert desk.ask(lambda client: client.status())["node"] == "vpn-1"
    finally:
        is_back.set()


def test_programs_get_the_same_results_as_data(desk):
    cluster = manage.Cluster(desk.path)
    report = manage.find_owner(cluster, "alice", EVENING_MS + 15 * 60_000)
    assert (report.found.last["owner"], report.agree, report.is_partial) == ("vpn-2", list(NODES), False)
    assert manage.verify_audit(cluster).agree == [list(NODES)]
    assert len(manage.collect_audit_heads(cluster).signed) == 3


@pytest.mark.parametrize(("since", "has_skipped"), [("2025-12-17 20:35Z", True), ("2025-12-17 19:00Z", False)])
def test_tail_since_a_time_does_not_ask_for_the_years_before(desk, since, has_skipped):
    node = desk.cluster.nodes["vpn-1"]
    compress(desk.cluster.config.node("vpn-1").audit_dir)
    for batch in HISTORY:
        for fields in batch:
            desk.cluster.call(lambda wall_ms=fields["wall_ms"]: node.add_event(wall_ms=wall_ms))
    asked = []
    events = node.events

    def recording(after, **options):
        asked.append(after)
        return events(after, **options)

    node.events = recording
    lines = desk.audit("tail", "--since", since, "--node", "vpn-1", "-o", "json").stdout.splitlines()
    assert [json.loads(line)["number"] for line in lines] == ([8, 9] if has_skipped else [*range(1, 10)])
    assert [after > 0 for after in asked] == [has_skipped]
