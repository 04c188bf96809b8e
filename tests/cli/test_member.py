"""`raftstore bootstrap`, `member` and `config set` against nodes that only keep a cluster map.

`tests/integration/test_members.py` does the same with real nodes.
"""

import asyncio
import json
import time
import tomllib
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import pytest

from raftstore.cli.target import Target
from raftstore.config import ClusterConfig
from raftstore.errors import ChangeUnknown, Unavailable
from raftstore.manage import Cluster, bootstrap, progress
from raftstore.manage.members.node_files import forget, prepare
from raftstore.members import LEARNER, VOTER, WITNESS, ClusterMap, Member
from raftstore.members.revoked_names import REVOKED_NAMES_MAX
from raftstore.service.process import _notify_when_ready
from raftstore.transport.tls import TlsFiles, check_files
from raftstore.types import Reason
from tests.support.fake_cluster import CONFIG, cli
from tests.support.fake_node import first_map

if TYPE_CHECKING:
    from tests.support.fake_cluster import FakeCluster

NEW = "127.0.0.1:7409"


@pytest.fixture
def begun(cluster: FakeCluster) -> FakeCluster:
    """A bootstrapped cluster, with vpn-1 as the leader."""
    cluster.maps.append(first_map())
    return cluster


def now(cluster: FakeCluster) -> ClusterMap:
    return cluster.maps[-1]


def said(cluster: FakeCluster, *arguments: str, status: int = 1) -> str:
    """Run a command that must fail with one line and change nothing. Returns the line."""
    before = list(cluster.maps)
    result = cluster.run(*arguments)
    assert result.exit_code == status, result.output
    assert cluster.maps == before
    line: str = result.stderr.strip().splitlines()[-1]
    assert "Traceback" not in result.stderr
    return line


# --- bootstrap


def test_a_bootstrap_waits_for_nodes_that_are_starting(cluster: FakeCluster) -> None:
    cluster.stop()
    said = []

    def start_nodes(message: str) -> None:
        said.append(message)
        cluster.start()

    done = asyncio.run(bootstrap(Cluster(cluster.path, timeout_s=60), progress=start_nodes))
    [message] = said
    assert message.startswith("Waiting for vpn-1, vpn-2, vpn-3 to start. ") and done.cluster_map.version == 1


def test_a_bootstrap_gives_up_at_its_timeout(cluster: FakeCluster) -> None:
    cluster.stop()
    result = cluster.run("bootstrap", "--timeout", "1")
    assert (result.exit_code, "Waiting for" in result.stderr, "no node answers" in result.stderr) == (1, True, True)


def test_a_cluster_is_bootstrapped_once(cluster: FakeCluster) -> None:
    """Until then every command says what to do, and a second bootstrap reports that it has no effect."""
    cluster.nodes["vpn-1"].extra_status = {
        "role": "new",
        "not_ready": "NO_QUORUM: vpn-1 waits for 'raftstore bootstrap'",
    }
    for command in (("member", "list"), ("member", "add", "vpn-4", NEW), ("config", "show")):
        assert said(cluster, *command) == "raftstore: vpn-1 waits for 'raftstore bootstrap'"
    result = cluster.run("bootstrap")
    assert result.stdout == "Cluster test is bootstrapped with vpn-1, vpn-2, vpn-3.\n"
    again = cluster.run("bootstrap")
    assert (again.exit_code, again.stdout) == (0, "Cluster test is already bootstrapped, so nothing was changed.\n")


def test_status_reports_that_the_nodes_are_waiting(cluster: FakeCluster) -> None:
    """One sentence names the command to run. It replaces the one about a lost majority."""
    for node in cluster.nodes.values():
        node.leader, node.extra_status = None, {"role": "new"}
    result = cluster.run("status")
    assert result.exit_code == 3
    assert result.stdout.endswith("run this once all of them are running: raftstore bootstrap\n")
    assert "If they had one, do not bootstrap" in result.stdout
    assert "that does not bootstrap itself" in result.stdout
    assert "No node has a majority" not in result.stdout


def test_status_compares_the_members_with_cluster_conf(begun: FakeCluster) -> None:
    """A removed node may be unreachable. A member without a [[node]] table cannot be queried."""
    begun.maps.append(now(begun).without_member("vpn-3").with_member(Member("vpn-4", NEW)))
    begun.stop("vpn-3")
    shown = begun.run("status").stdout
    assert "vpn-3 does not belong to the cluster." in shown
    assert "vpn-3 does not answer" not in shown
    assert "vpn-4 belongs to the cluster, but cluster.conf has no [[node]] table for it." in shown


def test_status_shows_a_dead_member_that_was_added_from_another_machine(begun: FakeCluster) -> None:
    """This machine's cluster.conf does not list the member, but its sessions are still waiting."""
    begun.stop("vpn-3")
    forget(Target(begun.path), "vpn-3")
    result = begun.run("status")
    assert result.exit_code == 6
    assert result.stdout.endswith("\nvpn-3 is unreachable; 3 sessions are waiting: raftstore failover --from vpn-3\n")


# --- add, promote and update


def test_a_new_member_comes_with_instructions(begun: FakeCluster) -> None:
    """A rerun changes nothing and prints the same output, because the first run may have been interrupted."""
    result = begun.run("member", "add", "vpn-4", NEW, "--role", "learner", "--weight", "3")
    assert result.exit_code == 0, result.output
    assert "raftstore cert renew vpn-4" in result.stdout and "raftstore run --node vpn-4" in result.stdout
    [*_, table] = tomllib.loads(begun.path.read_text())["node"]
    assert table == {"id": "vpn-4", "peer": NEW, "role": "learner", "weight": 3}
    assert now(begun).member("vpn-4") == Member("vpn-4", NEW, LEARNER, 3)
    assert begun.run("member", "add", "vpn-4", NEW, "--role", "learner", "--weight", "3").stdout == result.stdout
    assert now(begun).version == 2


@pytest.mark.usefixtures("no_node_answers")
def test_a_new_member_gets_its_files_where_the_ca_is(tmp_path: Path) -> None:
    """Its API is on a TCP port if the others have one. Existing files are left unchanged."""
    cli("init", str(tmp_path), *(part for i in (1, 2, 3) for part in ("--host", f"10.0.0.{i}")))
    file = tmp_path / "cluster.conf"
    target = Target(file)
    steps = prepare(target, Member("vpn-4", "10.0.0.4:7410"))
    assert f"ssh 10.0.0.4 env '$(command -v sudo)' raftstore install - < {tmp_path}/vpn-4.bundle" in steps
    written = {path: path.read_bytes() for path in tmp_path.iterdir()}
    config = ClusterConfig.load(file)
    assert str(config.node("vpn-4").api) == "tcp:10.0.0.4:7510"
    check_files(TlsFiles(config.ca_path, config.node("vpn-4").cert, config.node("vpn-4").key), "vpn", "vpn-4")
    again = Target(file)
    assert prepare(again, Member("vpn-4", "10.0.0.4:7410")) == steps
    assert {path: path.read_bytes() for path in tmp_path.iterdir()} == written
    cli("cert", "revoke", "alice", "-c", str(file))
    on_a_used_host = Member("vpn-5", "10.0.0.4:7420")
    assert "Copy cluster.conf, ca.pem, revoked, vpn-5.pem and vpn-5.key from here" in prepare(again, on_a_used_host)


def test_a_returning_member_gets_no_bundle_with_its_revoked_certificate(tmp_path: Path) -> None:
    cli("init", str(tmp_path), *(part for i in (1, 2, 3) for part in ("--host", f"10.0.0.{i}")))
    (tmp_path / "ca.key").unlink()
    file = tmp_path / "cluster.conf"
    forget(Target(file), "vpn-3")
    steps = prepare(Target(file), Member("vpn-3", "10.0.0.3:7400"), revoked={"vpn-3": int(time.time())})
    assert "raftstore cert renew vpn-3" in steps
    assert "bundle" not in steps.replace(str(tmp_path), "")
    assert not (tmp_path / "vpn-3.bundle").exists()


def test_a_removed_member_leaves_cluster_conf(tmp_path: Path) -> None:
    """The rest of the file is kept, with its comments. So is a table that cannot be removed safely."""
    file = tmp_path / "cluster.conf"
    tables = [f'# about {i}\n[[node]]\nid = "vpn-{i}"\n# its host\npeer = "h{i}:1"\n\n' for i in (1, 2, 3)]
    file.write_text("".join(['cluster = "c"\n\n', *tables, "[timing]\nlease_ttl_ms = 2000\n"]))
    assert "no longer lists vpn-2" in forget(Target(file), "vpn-2")
    kept = [tables[0], '# about 2\n# [[node]]\n# id = "vpn-2"\n# # its host\n# peer = "h2:1"\n\n', tables[2]]
    assert file.read_text() == "".join(['cluster = "c"\n\n', *kept, "[timing]\nlease_ttl_ms = 2000\n"])
    inline = 'cluster = "c"\nnode = [{id = "vpn-1", peer = "a:1"}, {id = "vpn-2", peer = "b:1"}]\n'
    file.write_text(inline)
    assert "Delete its [[node]] table" in forget(Target(file), "vpn-2")
    assert file.read_text() == inline


@pytest.mark.parametrize(
    ("table", "left"),
    [
        ('[[node]]\nid = "b"\npeer = "b:1"\ndata_dir = "#2"\n\n', ""),
        ('# rack 7\n[[node]]\nid = "b"\npeer = "b:1"\n', '# rack 7\n# [[node]]\n# id = "b"\n# peer = "b:1"\n'),
        ('[[node]]\nid = "b"\npeer = "b:1"  # rack 7\n\n', '# [[node]]\n# id = "b"\n# peer = "b:1"  # rack 7\n\n'),
        ('[[node]]\nid = "b"\npeer = "b:1"\n# rack 7\n\n', '# [[node]]\n# id = "b"\n# peer = "b:1"\n# rack 7\n\n'),
        ('[[node]]\nid = "b"\npeer = "b:1"\n\n# about c\n', "# about c\n"),
    ],
)
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_a_table_with_comments_is_commented_out(tmp_path: Path, table: str, left: str, newline: str) -> None:
    """This way none of the user's text is lost, and none appears to describe the next node."""
    file = tmp_path / "cluster.conf"
    around = 'cluster = "c"\n[[node]]\nid = "a"\npeer = "a:1"\n\n{}[[node]]\nid = "c"\npeer = "c:1"\n'
    file.write_text(around.format(table), newline=newline)
    said = forget(Target(file), "b")
    assert file.read_bytes().decode() == around.format(left).replace("\n", newline)
    assert ("commented out" in said) == ("rack 7" in table)


def test_an_unwritable_file_becomes_a_manual_step(tmp_path: Path) -> None:
    """cluster.conf may be managed by someone else."""
    cli("init", str(tmp_path))
    target = Target(tmp_path / "cluster.conf")
    assert target.config.node_ids == ("vpn-1", "vpn-2", "vpn-3")
    (tmp_path / "cluster.conf").unlink()
    (tmp_path / "cluster.conf").mkdir()
    steps = prepare(target, Member("vpn-4", NEW))
    assert f'id = "vpn-4"\n       peer = "{NEW}"' in steps


def test_a_member_that_cannot_be_added_is_refused(begun: FakeCluster) -> None:
    """The reason names the conflicting member, or describes the format of an id and an address."""
    there = said(begun, "member", "add", "vpn-1", NEW)
    assert "vpn-1 already belongs to the cluster, as voter at 127.0.0.1:7401" in there
    assert "Write HOST:PORT" in said(begun, "member", "add", "vpn-4", "127.0.0.1", status=2)
    assert f"it is a URL. Write {NEW}, if" in said(begun, "member", "add", "vpn-4", f"https://{NEW}/", status=2)
    assert "'VPN 4' is not allowed. Use 1 to 32 of" in said(begun, "member", "add", "VPN 4", NEW, status=2)


def test_a_member_that_would_break_cluster_conf_is_refused(begun: FakeCluster) -> None:
    """Otherwise no command or node could read the file."""
    with begun.path.open("a") as file:
        file.write('[wireguard]\naddress = "198.51.100.10"\nclients = ["10.0.0.128/25"]\n')
    line = said(begun, "member", "add", "vpn-4", "10.0.0.200:7400", status=2)
    assert "10.0.0.128/25 contains 10.0.0.200, which is the address of node vpn-4" in line
    assert begun.run("member", "list").exit_code == 0


def test_a_learner_is_promoted_and_a_witness_is_not(begun: FakeCluster) -> None:
    """Promoting a voter changes nothing, so the command is idempotent."""
    for node_id, role in (("vpn-4", LEARNER), ("vpn-5", WITNESS)):
        begun.maps.append(now(begun).with_member(Member(node_id, f"{node_id}:1", role)))
    assert begun.run("member", "promote", "vpn-4").stdout == "vpn-4 gets its vote when it has caught up.\n"
    promoted = now(begun)
    assert [member.role for member in promoted.members] == [VOTER, VOTER, VOTER, VOTER, WITNESS]
    assert begun.run("member", "promote", "vpn-1").stdout == "vpn-1 has a vote.\n"
    assert "vpn-5 already has a vote, because its role is witness" in said(begun, "member", "promote", "vpn-5")
    assert "vpn-9 does not belong to the cluster. Its members are vpn-1, " in said(begun, "member", "promote", "vpn-9")


def test_one_field_of_a_member_changes(begun: FakeCluster) -> None:
    """The member keeps its seat."""
    result = begun.run("member", "update", "vpn-2", "--address", NEW, "--weight", "0")
    assert result.stdout.startswith(f"vpn-2 has the weight 0 and the address {NEW} now. ")
    assert now(begun).member("vpn-2") == Member("vpn-2", NEW, VOTER, 0, 2)
    assert "--address or --weight" in said(begun, "member", "update", "vpn-1", status=2)


# --- remove and replace


def test_a_departing_member_hands_everything_over_first(begun: FakeCluster) -> None:
    """It is drained and transfers leadership. Then another node is asked to remove it."""
    assert begun.run("session", "create", "s").exit_code == 0
    result = begun.run("member", "remove", "vpn-1")
    assert result.exit_code == 0, result.output
    assert now(begun).node_ids == ("vpn-2", "vpn-3")
    assert [call for call, *_ in begun.nodes["vpn-1"].calls] == ["create", "drain", "transfer"]
    assert [call for call, *_ in begun.nodes["vpn-2"].calls if call != "read_table"] == ["change_map"]
    assert begun.config.node_ids != ClusterConfig.load(begun.path).node_ids == ("vpn-2", "vpn-3")
    assert "vpn-1 does not belong to the cluster" in said(begun, "member", "remove", "vpn-1")
    begun.path.write_text(CONFIG)
    assert begun.run("member", "remove", "vpn-1").exit_code == 0, "somebody may have interrupted the first try"
    assert now(begun).version == 2


def test_a_dead_member_is_removed_only_if_it_is_declared_lost(begun: FakeCluster) -> None:
    """A member that responds is not lost."""
    assert "vpn-3 is still running, so it is not lost" in said(begun, "member", "remove", "vpn-3", "--lost")
    begun.stop("vpn-3")
    begun.gone.add("vpn-3")
    assert "vpn-3 does not answer. Start or reconnect it, or pass --lost" in said(begun, "member", "remove", "vpn-3")
    assert begun.run("member", "remove", "vpn-3", "--lost").exit_code == 0
    assert now(begun).node_ids == ("vpn-1", "vpn-2")


def test_a_member_on_another_machine_must_be_drained_there(begun: FakeCluster) -> None:
    """Its API cannot be reached from here, but the other nodes are connected to it, so it may own sessions."""
    begun.stop("vpn-3")
    row = {"node": "vpn-3", "live": True, "draining": False, "left": False, "sessions": 7}
    begun.nodes["vpn-1"].extra_status = {"nodes": [row]}
    assert "its API is unreachable from this machine" in said(begun, "member", "remove", "vpn-3")
    assert "so it is not lost" in said(begun, "member", "remove", "vpn-3", "--lost")
    begun.nodes["vpn-1"].extra_status = {"nodes": [row | {"draining": True, "sessions": 0}]}
    assert begun.run("member", "remove", "vpn-3").exit_code == 0
    assert now(begun).node_ids == ("vpn-1", "vpn-2")


def test_a_removal_that_would_cost_the_majority_is_refused_before_anything_moves(begun: FakeCluster) -> None:
    """Two of three members are running. Removing either leaves one of two, which is not a majority."""
    begun.gone.add("vpn-3")
    assert "Bring them back, or remove them first with --lost" in said(begun, "member", "remove", "vpn-2")
    assert begun.nodes["vpn-2"].calls == []
    begun.gone.add("vpn-2")  # Now neither can be removed, so it would not help to start with the other one.
    assert "Bring them back." in said(begun, "member", "remove", "vpn-2", "--lost")
    alone = now(begun).without_member("vpn-2").without_member("vpn-3")
    begun.maps.append(alone)
    assert "vpn-1 is the only member of the cluster" in said(begun, "member", "remove", "vpn-1")


def test_a_sticky_node_is_not_removed_here(begun: FakeCluster) -> None:
    """It is not in the queried node's cluster map, which must not be mistaken for an earlier removal."""
    begun.path.write_text(CONFIG.replace('cluster = "test"', 'cluster = "test"\nstrategy = "sticky"'))
    before = begun.path.read_text()
    assert "each sticky node is a separate cluster" in said(begun, "member", "remove", "vpn-2")
    assert begun.path.read_text() == before != CONFIG


@pytest.mark.parametrize("command", [("remove", "vpn-3"), ("replace", "vpn-3", "vpn-4", NEW)])
def test_the_only_working_gateway_leaves_only_by_force(begun: FakeCluster, command: tuple[str, ...]) -> None:
    node = begun.nodes["vpn-3"]
    drain = node.drain

    async def refusing(*, force: bool = False) -> dict[str, Any]:
        if not force:
            raise Unavailable(Reason.CHANGE_REFUSED, "vpn-3 is a working gateway")
        return await drain()

    node.drain = refusing  # type: ignore[method-assign]
    for other in begun.nodes.values():
        other.gives_seats = True
    refused = begun.run("member", *command)
    assert refused.exit_code == 1 and "vpn-3 is a working gateway" in refused.stderr
    assert ("vpn-4 stays a member" if "replace" in command else "Nothing was changed") in refused.stderr
    assert "vpn-3" in begun.maps[-1].node_ids and "vpn-3" in begun.path.read_text()
    assert begun.run("member", *command, "--force").exit_code == 0
    assert node.drained and "vpn-3" not in begun.maps[-1].node_ids


def test_sessions_that_cannot_move_keep_their_node(begun: FakeCluster) -> None:
    """The node stays a member, and the message says what the last problem was."""

    async def stuck(**options: object) -> dict[str, Any]:
        return {"moved": 1, "failed": 2, "remaining": 0, "last_problem": "s: SESSION_FROZEN"}

    begun.nodes["vpn-3"].drain = stuck  # type: ignore[method-assign]
    line = said(begun, "member", "remove", "vpn-3")
    assert "2 sessions of vpn-3 did not move, so it stays" in line and "s: SESSION_FROZEN" in line


def test_a_new_member_replaces_an_old_one(begun: FakeCluster) -> None:
    """The old one leaves once the new one votes. Rerunning the command after that changes nothing."""
    begun.nodes["vpn-1"].gives_seats = True
    for _ in range(2):
        result = begun.run("member", "replace", "vpn-3", "vpn-4", NEW)
        assert result.exit_code == 0, result.output
        assert result.stdout.startswith("vpn-4 has taken the place of vpn-3.")
        assert now(begun).node_ids == ("vpn-1", "vpn-2", "vpn-4")
    history = [len(cluster_map.seats) for cluster_map in begun.maps]
    assert history == [3, 3, 4, 3], "added, seated, removed"


def test_a_replacement_that_makes_no_sense_is_refused(begun: FakeCluster) -> None:
    """Taken literally, the first one would remove a member and add none."""
    assert "vpn-1 cannot replace itself" in said(begun, "member", "replace", "vpn-1", "vpn-1", NEW)
    assert "vpn-9 does not belong to the cluster" in said(begun, "member", "replace", "vpn-9", "vpn-8", NEW)
    assert "vpn-2 already belongs to the cluster" in said(begun, "member", "replace", "vpn-1", "vpn-2", NEW)
    assert "vpn-9 does not belong to the cluster" in said(begun, "member", "replace", "vpn-9", "vpn-2", NEW)


# --- concurrent changes, and missing answers


def test_a_change_survives_a_concurrent_seat_assignment(begun: FakeCluster) -> None:
    """Only the version has changed since the command read the map. No other operator has made a change."""
    begun.nodes["vpn-1"].before_change = lambda: begun.maps.append(now(begun)._replace(version=now(begun).version + 1))
    assert begun.run("member", "update", "vpn-1", "--weight", "2").exit_code == 0
    assert now(begun).version == 3


def test_the_slower_of_two_operators_must_decide_again(begun: FakeCluster) -> None:
    """The other operator's change may call for a different decision."""
    begun.nodes["vpn-1"].before_change = lambda: begun.maps.append(now(begun).without_member("vpn-3"))
    result = begun.run("member", "remove", "vpn-2")
    assert result.exit_code == 1
    assert "somebody else was faster. Nothing was changed" in result.stderr
    assert now(begun).node_ids == ("vpn-1", "vpn-2")


def test_the_leaders_reason_is_shown(begun: FakeCluster) -> None:
    begun.nodes["vpn-1"].refusals = ["the cluster would lose its majority"]
    line = said(begun, "member", "add", "vpn-4", NEW)
    assert "CHANGE_REFUSED: the cluster would lose its majority. Nothing was changed" in line


def test_an_unknown_outcome_says_where_to_look(begun: FakeCluster) -> None:
    """The exit status is 5, as for operations on sessions."""
    begun.nodes["vpn-1"].failure = ChangeUnknown("nobody knows yet")
    line = said(begun, "member", "add", "vpn-4", NEW, status=5)
    assert line == ("raftstore: outcome unknown: nobody knows yet. Check `raftstore member list`, or run this again.")


def test_a_waiting_command_says_what_it_is_waiting_for(begun: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise users would think that it has hung."""
    monkeypatch.setattr(progress, "REPORT_EVERY_S", 0.001)
    node = begun.nodes["vpn-1"]
    hold = node.hold = asyncio.Event()
    status = node.status

    def asked() -> dict[str, Any]:
        if node.running:  # The change is already pending, so the command asks only to report progress.
            hold.set()
        return status() | {"not_ready": "NO_QUORUM: vpn-1 has no leader"}

    node.status = asked  # type: ignore[method-assign]
    result = begun.run("member", "update", "vpn-1", "--weight", "2")
    assert (result.exit_code, result.stderr) == (0, "vpn-1 has no leader\n")


# --- for programs


def test_programs_get_the_map_and_the_reason(begun: FakeCluster) -> None:
    """Every command prints the cluster map in its current state. A refusal is an object as well."""
    shown = begun.json("member", "add", "vpn-4", NEW)
    assert shown["version"] == 2 and shown["members"][3]["node_id"] == "vpn-4"
    assert begun.json("member", "list") == shown | {"lags": {"vpn-1": 0, "vpn-2": 1, "vpn-3": 1, "vpn-4": 1}}
    refused = begun.run("member", "remove", "vpn-9", "-o", "json")
    assert json.loads(refused.stdout)["outcome"] == "refused"


def test_an_even_number_of_votes_is_reported(begun: FakeCluster) -> None:
    """It is allowed, because members are added and removed one at a time. The fourth vote alone adds no safety."""
    begun.stop("vpn-3")
    begun.gone.add("vpn-3")
    assert "survive no more failures" not in begun.run("member", "list").stderr
    report = "2 voters survive no more failures than 1 would. Add another one, or remove one.\n"
    assert begun.run("member", "remove", "vpn-3", "--lost").stderr == begun.run("member", "list").stderr == report


def test_the_table_shows_who_votes(begun: FakeCluster) -> None:
    """A row shows the address, the role, the vote, the weight, and how far the node is behind."""
    begun.maps.append(now(begun).with_member(Member("vpn-4", NEW)).with_member(Member("vpn-5", "h:1", LEARNER)))
    rows = [line.split() for line in begun.run("member", "list").stdout.splitlines()]
    assert rows[2] == ["vpn-2", "127.0.0.1:7402", "voter", "yes", "1", "1"]
    assert rows[4][3:] == ["when", "it", "has", "caught", "up", "1", "1"]
    assert rows[5][:4] == ["vpn-5", "h:1", "learner", "no"]


# --- settings


def test_settings_change_together(begun: FakeCluster) -> None:
    """None of these values would be consistent with the others if changed alone."""
    pairs = {"timing.election_timeout_min_ms": 1_000, "timing.election_timeout_max_ms": 1_400}
    result = begun.run("config", "set", *(str(part) for pair in pairs.items() for part in pair))
    assert result.exit_code == 0, result.output
    assert begun.json("config", "show")["settings"].items() >= pairs.items()
    assert now(begun).version == 2
    checked = begun.run("config", "check")
    assert "timing.election_timeout_min_ms is 1000, and not 300. The cluster map takes precedence." in checked.stderr


def test_a_setting_in_milliseconds_takes_a_duration(begun: FakeCluster) -> None:
    assert begun.json("config", "set", "takeover\xa0", "\u201cauto\u201d")["settings"]["takeover"] == "auto"
    assert begun.json("config", "set", "sessions.ttl_max_ms", "30d")["settings"]["sessions.ttl_max_ms"] == 2_592_000_000


def test_settings_that_cannot_work_are_refused(begun: FakeCluster) -> None:
    """The messages are the same as for `config check`, and nothing is sent."""
    for pair, problem in {
        ("timing.lease_ttl_ms", "1"): "the value 1 is not allowed. Use a whole number from 60",
        ("timing.lease_ttl_ms", "long"): "timing.lease_ttl_ms: 'long' is not a duration",
        ("timing.lease_ttl_ms", "1000"): "is less than twice election_timeout_max_ms",
    }.items():
        assert problem in said(begun, "config", "set", *pair, status=2)
    assert "each node has its own value of this key" in said(begun, "config", "set", "audit.dir", "x", status=2)
    assert "lease_ttl_ms has no value" in said(begun, "config", "set", "timing.lease_ttl_ms", status=2)


def test_the_level_can_be_set_by_hand(begun: FakeCluster) -> None:
    """The leader decides whether the level may be raised."""
    assert begun.run("config", "set", "level", "2").stdout.split() == ["level", "2"]
    assert (now(begun).level, now(begun).version) == (2, 2)
    assert begun.json("config", "show")["settings"]["level"] == 2


async def test_a_witness_is_ready_without_a_lease() -> None:
    """Otherwise its service manager would wait forever, because a witness never gets a lease."""
    status = {"ready": False, "not_ready": "it never is", "is_witness": True}
    answers = [status | {"quorum": False}, status | {"quorum": True}]
    node: Any = SimpleNamespace(node_id="vpn-3", status=lambda: answers.pop(0))
    await _notify_when_ready(node)
    assert answers == []


def test_a_full_list_of_revocations_refuses_a_removal_before_the_drain(begun: FakeCluster) -> None:
    begun.maps.append(now(begun).with_revoked({f"user-{number}": 1 for number in range(REVOKED_NAMES_MAX)}))
    assert "raftstore cert forget" in said(begun, "member", "remove", "vpn-3")
    assert not begun.nodes["vpn-3"].drained


def test_a_node_that_a_program_has_removed_is_reported_as_not_revoked(begun: FakeCluster) -> None:
    begun.maps.append(now(begun).without_member("vpn-3"))
    assert "raftstore cert revoke vpn-3" in " ".join(begun.run("member", "remove", "vpn-3", "--lost").stdout.split())
