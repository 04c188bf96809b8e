"""`raftstore upgrade` on what a shared cluster of data format 1 has left after `kill -9`."""

import itertools
import json
import os
import re
import shutil
from typing import NamedTuple

import pytest

from raftstore import ClusterConfig, StorageError
from raftstore.audit.read import list_files, read_events
from raftstore.audit.verify import compare, verify_files
from raftstore.errors import FormatError
from raftstore.manage.backup.saving import stopped_node
from raftstore.manage.upgrade import LogEnd, LogEndsMissing, upgrade
from raftstore.ownership import to_session
from raftstore.storage.identity import read_identity
from raftstore.system.disk import OsDisk
from tests.released import audit_files
from tests.released.api import PATIENCE_S, binding, until
from tests.released.cluster import Cluster
from tests.released.comparing import check_sessions
from tests.released.releases import FORMAT_1
from tests.released.trees import PRESENT

BEHIND = "vpn-1"  # It was stopped early, so the first node is not the one with the newest log.
LASTING = ("state", "owner", "epoch", "state_version", "binding", "reason", "created_at_ms", "reattach_by_ms")


class Left(NamedTuple):
    cluster: Cluster
    sessions: dict
    copy: object  # of the data directories as the release left them


@pytest.fixture(scope="module")
def left(tree_of, tmp_path_factory):
    released = tree_of(FORMAT_1)
    with Cluster(released) as cluster:
        cluster.begin(released)
        cluster.make_leader("vpn-2")
        first, second = cluster.api[BEHIND], cluster.api["vpn-2"]
        alice = first.must("POST", "/v1/sessions/alice/create", {"binding": binding(1)})["session"]
        cluster.stop(BEHIND)
        second.change(alice, "failover", binding=binding(2))
        for number in range(6):
            session = second.must("POST", f"/v1/sessions/s{number}/create", {"binding": binding(number)})["session"]
            second.change(session, ("detach", "terminate")[number % 2])
        for node_id in ("vpn-2", "vpn-3"):
            cluster.api[node_id].sessions()
            cluster.api[node_id].events()
        sessions = second.sessions()
        until(lambda: audit_lines(cluster, "vpn-2") == audit_lines(cluster, "vpn-3"), "both audit files are as long")
        cluster.kill("vpn-2", "vpn-3")
        copy = shutil.copytree(cluster.directory / "data", tmp_path_factory.mktemp("left") / "data")
        yield Left(cluster, sessions, copy)


@pytest.fixture
def cluster(left):
    put_back(left)
    yield left.cluster
    left.cluster.kill(*left.cluster.ids)


@pytest.fixture
def config(cluster):
    return ClusterConfig.load(cluster.config)


def put_back(left):
    shutil.rmtree(left.cluster.directory / "data")
    shutil.copytree(left.copy, left.cluster.directory / "data")


def contents(directory):
    files = (path for path in directory.rglob("*") if path.is_file() and path.name != "lock")
    return {str(path.relative_to(directory)): path.read_bytes() for path in files}


def audit_lines(cluster, node_id):
    return sum(content.count(b"\n") for content in contents(cluster.directory / "data" / node_id / "audit").values())


def lasting(sessions):
    return {session_id: [session[key] for key in LASTING] for session_id, session in sessions.items()}


def check_converted(left, config, founder):
    """Check the bootstrap node's state, the audit files, and that each old file is kept. No node has to run."""
    with stopped_node(config.node(founder).data_dir) as found:
        sessions = {record.session_id: to_session(record).as_dict() for record in found.machine.sessions.values()}
    assert lasting(sessions) == lasting(left.sessions)
    reports = [verify_files(list_files(node.audit_dir)) for node in config.nodes]
    assert [report.problems for report in reports] == [[], [], []] and compare(reports) == []
    now = contents(left.cluster.directory / "data")
    for name, content in contents(left.copy).items():
        node_id, _, rest = name.partition("/")
        if rest.startswith("audit/"):
            assert now[name] == content or (node_id == BEHIND and now[name].startswith(content)), name
        else:
            assert now[f"{node_id}/format-1/{rest}"] == content, name


def check_serves(left):
    cluster = left.cluster
    cluster.start(PRESENT, *cluster.ids)
    cluster.wait_ready(*cluster.ids)
    for node_id, api in cluster.api.items():
        sessions = api.sessions()
        check_sessions(left.sessions, sessions, cluster.api["vpn-2"].events(), node_id)
    cluster.stop(*cluster.ids)
    assert audit_files.verify(cluster, PRESENT) == dict.fromkeys(cluster.ids, 1)


def test_each_directory_on_its_own_machine(left, cluster, tmp_path):
    machines = {node_id: tmp_path / node_id for node_id in cluster.ids}
    for node_id, machine in machines.items():
        (machine / "data").mkdir(parents=True)
        shutil.copy(cluster.config, machine)
        shutil.move(cluster.directory / "data" / node_id, machine / "data")

    options = []
    for machine in machines.values():
        before = contents(machine)
        ended = PRESENT.raftstore("upgrade", "-o", "json", cwd=machine)
        (log_end,) = json.loads(ended.stdout)["log_ends"]
        assert ended.returncode == 1 and f"--log-end {log_end} " in ended.stderr
        assert contents(machine) == before
        options += ["--log-end", log_end]
    for node_id, machine in machines.items():
        for changed in (True, False):
            ended = PRESENT.raftstore("upgrade", *options, "-o", "json", cwd=machine)
            (report,) = json.loads(ended.stdout)["nodes"]
            assert (report["node"], report["changed"]) == (node_id, changed) and report["founder"] != BEHIND
        shutil.move(machine / "data" / node_id, cluster.directory / "data")
    check_serves(left)


class Interrupted(BaseException):
    """Simulates a kill."""


class InterruptedDisk(OsDisk):
    """Allows this many disk changes, and no more."""

    def __init__(self, changes):
        self.changes = changes

    def _change(self):
        self.changes -= 1
        if self.changes < 0:
            raise Interrupted

    def open(self, path, *, create=False, read_only=False):
        if not read_only:
            self._change()
        return super().open(path, create=create, read_only=read_only)

    def rename(self, old, new):
        self._change()
        super().rename(old, new)

    def sync_dir(self, path):
        self._change()
        super().sync_dir(path)


def test_it_can_be_rerun_after_an_interruption_at_any_point(left, config):
    for changes in itertools.count():
        put_back(left)
        try:
            upgrade(config, disk=InterruptedDisk(changes))
        except Interrupted:
            pass
        else:
            break
        for node in config.nodes:  # No node can start on half of the files.
            try:
                assert read_identity(OsDisk(), str(node.data_dir)) is not None
                assert (node.data_dir / "converted").exists() and not (node.data_dir / "upgrading/wal").exists()
            except FormatError as refusal:
                assert "`raftstore upgrade`" in str(refusal)
        (founder,) = {outcome.conversion.founder for outcome in upgrade(config)}
        check_converted(left, config, founder)
    assert changes > 60


def test_a_node_that_was_behind_gets_the_missing_events_from_the_same_machine(left, config):
    def trail(node_id):
        return list(read_events(config.node(node_id).audit_dir, 0, 1_000_000))

    assert len(trail(BEHIND)) < len(trail("vpn-2"))
    upgrade(config)
    assert trail(BEHIND) == trail("vpn-2")


def test_events_that_the_kill_kept_from_the_audit_files_are_written_as_they_would_have_been(left, config):
    for node in config.nodes[1:]:
        (path,) = list_files(node.audit_dir)
        content = path.read_bytes()
        path.write_bytes(content[: content.index(b'"OwnerChanged"')])  # in the middle of a line
    check_converted(left, config, upgrade(config)[0].conversion.founder)


@pytest.mark.parametrize(
    ("change", "said"),
    [
        (lambda content: content.replace(b'"FAILOVER"', b'"TRANSFER"'), "has a different effect now"),
        (lambda content: re.sub(rb'Z","[0-9a-f]{8}', b'Z","00000000', content), "leads to a different chain head"),
        (lambda content: content[: content.index(b'"Configured"')], "the audit files lack the entry"),
    ],
    ids=["event", "chain head", "settings"],
)
def test_data_that_the_audit_files_do_not_confirm_is_refused(cluster, config, change, said):
    for path in cluster.directory.glob("data/*/audit/*.jsonl"):
        path.write_bytes(change(path.read_bytes()))
    before = contents(cluster.directory / "data")
    with pytest.raises(StorageError, match=f"{said}.*snapshot_every_entries"):
        upgrade(config)
    assert contents(cluster.directory / "data") == before


def test_a_minority_of_the_logs_is_refused(cluster, config):
    before = contents(cluster.directory / "data")
    with pytest.raises(StorageError, match="not a majority"):
        upgrade(config, log_ends=[LogEnd("vpn-2", None), LogEnd("vpn-3", None)])
    assert contents(cluster.directory / "data") == before


def test_a_cluster_conf_that_lacks_the_previous_majority_is_refused(cluster):
    """Otherwise the node that is behind would be a majority on its own."""
    alone = {"cluster": "vpn", "node": [{"id": BEHIND, "peer": "127.0.0.1:1"}]}
    with pytest.raises(StorageError, match="only 1 of the nodes vpn-1, vpn-2, vpn-3"):
        upgrade(ClusterConfig.from_dict(alone, base_dir=cluster.directory))


def test_an_outdated_log_end_is_refused_and_so_is_another_bootstrap_node(config):
    with pytest.raises(LogEndsMissing) as asked:
        upgrade(config, [BEHIND])
    outdated = [*asked.value.known, LogEnd("vpn-2", (1, 1)), LogEnd("vpn-3", (1, 1))]
    assert upgrade(config, [BEHIND], outdated)[0].conversion.founder == BEHIND
    with pytest.raises(StorageError, match="--log-end says vpn-2:1:1, but this directory says"):
        upgrade(config, ["vpn-2"], outdated)
    with pytest.raises(StorageError, match=f"was converted for the log of {BEHIND}"):
        upgrade(config)


def test_a_damaged_node_can_be_left_out(left, cluster, config):
    (config.node("vpn-3").data_dir / "hard_state").write_bytes(b"damaged")
    ended = PRESENT.raftstore("upgrade", cwd=cluster.directory)
    assert ended.returncode == 1 and "--log-end vpn-3:none" in ended.stderr
    cluster.run(PRESENT, "upgrade", "--log-end", " vpn-3:none")
    check_serves(left)


def test_a_running_node_is_not_converted(cluster, config, tree_of):
    cluster.start(tree_of(FORMAT_1), "vpn-3")
    cluster.wait_for("/livez", "vpn-3")
    with pytest.raises(StorageError, match="stop vpn-3"):
        upgrade(config)
    assert not list(cluster.directory.glob("data/*/format-1"))


def test_the_previous_release_runs_again_on_the_files_that_were_kept(left, cluster, config, tree_of, tmp_path):
    """These are the steps of the rollback of a conversion in docs/reference/older-releases.md."""
    upgrade(config)
    check_serves(left)
    for node in config.nodes:
        aside = tmp_path / node.id
        aside.mkdir()
        for name in ("wal", "snapshots", "hard_state", "identity", "converted"):
            shutil.move(node.data_dir / name, aside)
        for path in list_files(node.audit_dir):
            if b"asked_by" in path.read_bytes().partition(b"\n")[0]:
                shutil.move(path, aside)
        for path in (node.data_dir / "format-1").iterdir():
            shutil.move(path, node.data_dir)
    cluster.start(tree_of(FORMAT_1), *cluster.ids)
    cluster.wait_ready(*cluster.ids)
    assert cluster.api[BEHIND].sessions().keys() == left.sessions.keys()


def test_files_created_by_root_belong_to_the_node_user(config):
    user = 12345 if os.geteuid() == 0 else os.geteuid()
    data = config.base_dir / "data"
    for path in data.rglob("*"):
        os.chown(path, user, -1)
    upgrade(config)
    assert {path.stat().st_uid for path in data.rglob("*")} == {user}


def test_a_node_with_an_empty_directory_leaves_the_audit_files_alone(cluster, config):
    node = config.node("vpn-2")
    for name in ("wal", "snapshots"):
        shutil.rmtree(node.data_dir / name)
    for name in ("identity", "hard_state"):
        (node.data_dir / name).unlink()
    before = contents(node.audit_dir)
    cluster.start(PRESENT, node.id)
    assert cluster.processes[node.id].wait(PATIENCE_S) == 1
    assert "audit-0000000000000001.jsonl: this audit file has data format 1" in cluster.last_words(node.id)
    assert contents(node.audit_dir) == before


def test_the_audit_commands_read_the_old_files(cluster, tree_of):
    def trails(tree):
        report = json.loads(cluster.run(tree, "audit", "verify", "-o", "json"))
        return {trail["node"]: (trail["last"], trail["head"]) for trail in report["trails"]}

    ends = trails(tree_of(FORMAT_1))
    assert trails(PRESENT) == ends
    heads = map(json.loads, cluster.run(PRESENT, "audit", "head").splitlines())
    assert {head["node"]: (head["number"], head["head"]) for head in heads} == ends

    since = json.loads(cluster.run(PRESENT, "audit", "owner", "alice", "-o", "json"))["since"]
    assert (since["event"], since["owner"], since["asked_by"]) == ("OwnerChanged", "vpn-2", None)
    assert f'"{since["time"]}","{since["head"]}"]' in next(cluster.directory.glob("data/vpn-2/audit/*")).read_text()


def test_a_session_can_continue_after_the_conversion(cluster, config):
    """A refusal is expected while the lease of the previous process runs out again."""
    upgrade(config)
    cluster.start(PRESENT, *cluster.ids)
    cluster.wait_ready(*cluster.ids)
    request = ("POST", "/v1/sessions/alice/attach", {"binding": binding(3)})
    until(lambda: cluster.api["vpn-3"].decided(*request).status == 200, "alice attaches")
    session = cluster.api[BEHIND].sessions()["alice"]
    assert (session["owner"], session["epoch"]) == ("vpn-3", 3)
