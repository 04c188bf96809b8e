"""status, drain, leader, outcome and audit tail, and which node each command asks."""

import asyncio
import json
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any
from unittest.mock import Mock

import pytest

from raftstore.client import Client, Forbidden
from raftstore.config import Address, ApiEndpoint, ClusterConfig
from raftstore.system.times import format_timestamp
from raftstore.testing.waiting import until
from raftstore.transport.certs import LEAF_LIFE, issue_node
from raftstore.transport.tls import server_context
from raftstore.types import OpId
from raftstore.version import __version__
from tests.support.fake_cluster import CONFIG, cli
from tests.support.fake_node import FakeNode, first_map
from tests.support.serving import Api, Pki
from tests.support.statuses import WALL_MS, peer_status

if TYPE_CHECKING:
    from tests.support.fake_cluster import FakeCluster


def test_status_fits_into_80_columns(cluster: FakeCluster) -> None:
    """A row shows seven fields of a node. `--wide` adds what the leader knows about it, and the chain head."""
    result = cluster.run("status")
    assert result.exit_code == 0
    lines = result.stdout.splitlines()
    assert max(map(len, lines)) <= 80
    assert [line.split() for line in lines[:3]] == [
        ["NODE", "ROLE", "STATE", "SESSIONS", "LEASE", "LAG", "RELEASE"],
        ["vpn-1", "leader", "serves", "1", "2500", "ms", "0", __version__],
        ["vpn-2", "follower", "serves", "2", "2500", "ms", "1", __version__],
    ]
    assert lines[-1] == "The cluster serves."
    wide = cluster.run("status", "--wide").stdout.splitlines()
    assert wide[2].split()[7:-1] == ["0", "7", "41", "41", "12", "ms", "yes", "abababababab", "@41"]


def test_status_names_the_command_for_the_sessions_of_a_dead_node(cluster: FakeCluster) -> None:
    """They stay in the table. The exit status is 6, because the cluster is serving but needs attention."""
    cluster.stop("vpn-3")
    result = cluster.run("status")
    assert result.exit_code == 6
    assert ["vpn-3", "-", "unreachable", "3", "0", "ms", "-", "-"] in [
        line.split() for line in result.stdout.splitlines()
    ]
    socket = ClusterConfig.load(cluster.path).node("vpn-3").api.path
    assert f"vpn-3 does not answer: No such file or directory at the socket {socket}" in result.stdout
    assert result.stdout.endswith("\nvpn-3 is unreachable; 3 sessions are waiting: raftstore failover --from vpn-3\n")
    rows = [row | {"sessions": 0} for row in cluster.nodes["vpn-1"].status()["nodes"]]
    cluster.nodes["vpn-1"].extra_status = {"nodes": rows}
    result = cluster.run("status")
    advice = "vpn-3 is unreachable. If it is not running, run this on its machine: raftstore run --node vpn-3"
    assert (result.exit_code, result.stdout.splitlines()[-1]) == (6, advice)


def test_a_node_may_be_serving_although_it_is_unreachable_from_here(cluster: FakeCluster) -> None:
    """Its API may be a Unix socket on another machine. The others know that it is serving."""
    cluster.stop("vpn-2")
    result = cluster.run("status")
    assert result.exit_code == 0
    assert ["vpn-2", "-", "serves", "2", "2500", "ms", "1", "-"] in [
        line.split() for line in result.stdout.splitlines()
    ]


def test_status_names_a_node_that_refuses(cluster: FakeCluster) -> None:
    """A witness never takes sessions, so it has nothing to refuse."""
    cluster.nodes["vpn-2"].extra_status = {"ready": False, "not_ready": "its disk is full"}
    result = cluster.run("status")
    assert (result.exit_code, result.stdout.count("vpn-2 cannot serve now: its disk is full")) == (6, 1)
    cluster.nodes["vpn-2"].extra_status["is_witness"] = True
    assert cluster.run("status").exit_code == 0


def test_status_distinguishes_lost_quorum_from_no_response(cluster: FakeCluster) -> None:
    """The exit status is 3 if nodes answer but have no majority, and 1 if none answers."""
    for node in cluster.nodes.values():
        node.leader = None
    result = cluster.run("status")
    assert (result.exit_code, "No node has a majority" in result.stdout) == (3, True)
    cluster.stop()
    assert cluster.run("status").exit_code == 1


def test_status_says_whom_each_node_refuses(cluster: FakeCluster) -> None:
    """The file has not reached all nodes, and one copy has an ambiguous line."""
    assert "Revoked" not in cluster.run("status").stdout
    cluster.nodes["vpn-1"].extra_status = {
        "revoked_by_file": ["alice", "bob"],
        "revoked_problems": ["revoked: line 2: why"],
    }
    output = cluster.run("status").stdout
    assert (
        "Revoked at vpn-1: alice, bob (file)." in output
        and ": none." in output
        and "vpn-1 warns: revoked: line 2" in output
    )


def test_a_revoked_operator_is_not_told_to_start_nodes(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """The nodes are running and have reported what is wrong."""
    monkeypatch.setattr(Client, "status", Mock(side_effect=Forbidden("this certificate is revoked")))
    for command in (["status"], ["member", "list"]):
        result = cluster.run(*command)
        assert (result.exit_code, result.output) == (1, "raftstore: this certificate is revoked\n")


def test_status_shows_divergence_and_problems(cluster: FakeCluster) -> None:
    """Different chain heads at the same log index are an error."""
    cluster.nodes["vpn-2"].extra_status = {"chain_head": "cd" * 32, "stopped": "STATE_DIVERGENCE"}
    kept = [{"session_id": "s", "problem": "the device is busy"}]
    cluster.nodes["vpn-3"].extra_status = {"last_event_ms": {"PARTIAL_WRITE": WALL_MS}, "unreleased": kept}
    cluster.nodes["vpn-3"].extra_status["not_ready"] = "eth1 has no link"
    cluster.nodes["vpn-3"].extra_status["clients"] = {"c": {"arrived_at": 1}, "d": {"problem": "there is no route"}}
    cluster.nodes["vpn-3"].extra_status["waits_for"] = ["vpn-2"]
    cluster.nodes["vpn-1"].drained = True
    result = cluster.run("status")
    assert result.exit_code == 1
    for note in (
        "vpn-1 and vpn-2 DIFFER at log index 41",
        "vpn-2 has stopped serving: STATE_DIVERGENCE",
        "vpn-3 reports PARTIAL_WRITE",
        "vpn-3 cannot serve now: eth1 has no link",
        "vpn-3 keeps session s, because its program did not release it: the device is busy",
        "vpn-3 cannot serve session d: there is no route",
        "If vpn-2 no longer serves any clients, run `raftstore failover --from vpn-2`.",
        "vpn-1 leader draining",
    ):
        assert note in " ".join(result.stdout.split())


def test_status_is_silent_about_what_every_new_node_reports(cluster: FakeCluster) -> None:
    """Otherwise an operator would look for an attack after each `raftstore member add`."""
    kinds = ("SNAPSHOT_INSTALLED", "AUDIT_GAP")
    cluster.nodes["vpn-2"].extra_status = {"security_events": [{"kind": kind} for kind in kinds]}
    assert "vpn-2 reports" not in cluster.run("status").stdout


def test_status_is_silent_about_a_node_that_was_removed(cluster: FakeCluster) -> None:
    """The other nodes remember for a while that it was drained."""
    rows = [*cluster.nodes["vpn-1"].status()["nodes"], {"node": "vpn-4", "live": True, "draining": True}]
    cluster.nodes["vpn-2"].extra_status = {"nodes": rows}
    assert "vpn-4" not in cluster.run("status").stdout


def test_status_warns_well_before_the_session_limit_is_reached(cluster: FakeCluster) -> None:
    """Only live sessions count, because the cluster forgets ended ones eventually. One warning is enough."""
    for node in cluster.nodes.values():
        node.extra_status = {"sessions_total": 90, "sessions_ended": 20, "sessions_max": 100}
    assert "sessions_max" not in cluster.run("status").stdout
    for node in cluster.nodes.values():
        node.extra_status["sessions_ended"] = 19
    text = " ".join(cluster.run("status").stdout.split())
    assert text.count("There are 71 live sessions, and sessions.sessions_max is 100.") == 1


def test_status_warns_of_ended_sessions_only_if_they_pile_up(cluster: FakeCluster) -> None:
    """A cluster that can forget them keeps them at half of the room that live sessions leave."""
    for node in cluster.nodes.values():
        node.extra_status = {"sessions_total": 85, "sessions_ended": 15, "sessions_max": 100}
    assert "sessions_max" not in cluster.run("status").stdout
    for node in cluster.nodes.values():
        node.extra_status = {"sessions_total": 91, "sessions_ended": 81, "sessions_max": 100}
    text = " ".join(cluster.run("status").stdout.split())
    assert text.count("The cluster stores 91 sessions, of which 81 have ended but are not forgotten yet.") == 1


def test_status_supports_json_and_watch(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """The JSON has each node's complete status. `--watch` repeats the table until Ctrl-C."""
    found = cluster.json("status")
    assert [node["node"] for node in found["nodes"]] == ["vpn-1", "vpn-2", "vpn-3"]
    assert found["nodes"][0]["leader"] == "vpn-1"
    assert found["notes"] == ["The cluster serves."]
    sleep = Mock(side_effect=[None, KeyboardInterrupt])
    monkeypatch.setattr("raftstore.cli.status.time", SimpleNamespace(time=time.time, sleep=sleep))
    result = cluster.run("status", "--watch")
    assert (result.exit_code, "The cluster serves." in result.stdout) == (0, True)


def test_the_first_node_that_responds_is_used(cluster: FakeCluster) -> None:
    """With `--node` the command asks only that node."""
    cluster.stop("vpn-1")
    assert cluster.json("session", "create", "s")["session"]["owner"] == "vpn-2"
    assert cluster.json("session", "create", "t", "-n", "vpn-3")["session"]["owner"] == "vpn-3"
    result = cluster.run("session", "create", "u", "--node", "vpn-1")
    assert result.exit_code == 1
    assert "cannot reach unix:" in result.stderr
    assert "raftstore run --node ID" in result.stderr


def test_all_nodes_are_listed_when_none_responds(cluster: FakeCluster) -> None:
    """One line says which nodes were tried, why each failed, and how to start one."""
    cluster.stop()
    result = cluster.run("session", "list")
    assert result.exit_code == 1
    assert result.stderr.startswith("raftstore: no node answers: vpn-1 (No such file or directory at the socket /")
    assert ".sock), vpn-2 (" in result.stderr and result.stderr.endswith("--node ID`.\n")
    assert result.stderr.count("\n") == 1


@pytest.mark.parametrize(
    ("asked", "revoked", "problem"),
    [
        ("vpn-1", "vpn-2", ""),
        ("vpn-2", "", "vpn-1 answers there instead of vpn-2"),
        ("vpn-1", "vpn-1", "the certificate of vpn-1 is revoked"),
    ],
)
def test_a_stolen_node_key_cannot_deceive_an_operator(
    cluster: FakeCluster, tmp_path: Path, asked: str, revoked: str, problem: str
) -> None:
    """An impostor uses the key of vpn-1. That works only under that name, and only until the key is revoked."""
    thief = FakeNode(asked)
    api = Api(thief, ApiEndpoint("tcp", None, Address("127.0.0.1", 0)), Pki(tmp_path).server())
    cluster.on_loop(api.start())
    cluster.path.write_text(CONFIG.replace(f"unix:{asked[-1]}.sock", f"tcp:127.0.0.1:{api.port}"))
    (tmp_path / "revoked").write_text(revoked)
    result = cluster.run("drain", "--node", asked)
    cluster.on_loop(api.stop())
    assert (problem in result.stderr, thief.drained) == (True, not problem), result.output


def test_programs_can_detect_a_permission_error(
    cluster: FakeCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The outcome has the same name as in the API response."""
    pki = Pki(tmp_path)
    api = Api(FakeNode("vpn-1"), ApiEndpoint("tcp", None, Address("127.0.0.1", 0)), pki.server())
    cluster.on_loop(api.start())
    cluster.path.write_text(CONFIG.replace("unix:1.sock", f"tcp:127.0.0.1:{api.port}"))
    monkeypatch.setenv("RAFTSTORE_CERT", str(pki.files("reader").cert))
    monkeypatch.setenv("RAFTSTORE_KEY", str(pki.files("reader").key))
    result = cluster.run("drain", "--node", "vpn-1", "-o", "json")
    cluster.on_loop(api.stop())
    assert (result.exit_code, json.loads(result.stdout)["outcome"]) == (1, "forbidden")


def test_drain_moves_sessions_and_lists_those_it_could_not_move(cluster: FakeCluster) -> None:
    """The command names the node to drain and shows how many sessions have moved."""
    cluster.run("session", "create", "s")
    assert "moved   1" in cluster.run("drain", "-n", "vpn-1").stdout
    assert cluster.nodes["vpn-1"].drained
    assert cluster.json("drain", "-n", "vpn-2")["moved"] == 0


def test_a_drain_is_forced_only_with_the_flag(cluster: FakeCluster) -> None:
    for flags in ((), ("--force",)):
        assert cluster.run("drain", "-n", "vpn-1", *flags).exit_code == 0
        assert cluster.nodes["vpn-1"].calls[-1] == ("drain", "", {"force": bool(flags)})


def test_undrain_needs_a_node(cluster: FakeCluster) -> None:
    cluster.maps.append(first_map())
    cluster.run("drain", "-n", "vpn-1")
    assert cluster.run("undrain").exit_code == 2
    assert cluster.nodes["vpn-1"].drained
    assert cluster.json("undrain", "-n", "vpn-1") == {"outcome": "undrained"}
    assert not cluster.nodes["vpn-1"].drained


def test_failover_reports_how_many_sessions_each_node_took(cluster: FakeCluster) -> None:
    """If some were refused, the exit status is 1, and the last reason is shown."""
    done = cluster.nodes["vpn-1"].taken_over
    done |= {"taken": {"vpn-1": 7, "vpn-2": 5}, "refused": 0, "last_problem": None}
    assert cluster.run("failover", "--from", "vpn-3").stdout == "12 taken over by vpn-1 and vpn-2\n"
    assert cluster.json("failover", "--from", "vpn-3")["taken"] == {"vpn-1": 7, "vpn-2": 5}
    assert cluster.nodes["vpn-1"].calls[-1] == ("failover_all", "", {"owner": "vpn-3"})
    done |= {"refused": 1, "last_problem": "s: SESSION_EXPIRED"}
    result = cluster.run("failover", "--from", "vpn-3")
    expected = "12 taken over by vpn-1 and vpn-2, 1 refused: s: SESSION_EXPIRED"
    assert (result.exit_code, expected in result.stderr) == (1, True)


def test_failover_waits_for_the_lease_to_expire(cluster: FakeCluster) -> None:
    """The lost node may act until then. If it renews its lease, it is not lost, and its sessions stay."""
    node = cluster.nodes["vpn-1"]
    node.taken_over |= {"taken": {"vpn-1": 1}, "refused": 0, "last_problem": None}
    status = node.status

    def tells(*ends_ms: int) -> None:
        left = list(ends_ms)

        def fake_status() -> dict[str, object]:
            end_ms = left.pop(0)
            return status() | {"nodes": [{"node": "vpn-3", "live": end_ms > 0, "lease_until_ms": end_ms}]}

        node.status = fake_status  # type: ignore[method-assign]

    tells(5, 5, 0)
    assert cluster.run("failover", "--from", "vpn-3").stdout == "1 taken over by vpn-1\n"
    calls = len(node.calls)
    tells(5, 5, 6)
    result = cluster.run("failover", "--from", "vpn-3")
    assert (result.exit_code, "vpn-3 is still running" in result.stderr) == (1, True)
    assert len(node.calls) == calls


def test_a_leadership_transfer_is_sent_to_the_leader(cluster: FakeCluster) -> None:
    """The command asks any node for the leader, and sends the request there."""
    for node in cluster.nodes.values():
        node.leader = "vpn-3"
    assert cluster.run("leader", "transfer", "--to", "vpn-2").stdout == "vpn-2 leads\n"
    assert cluster.nodes["vpn-3"].calls == [("transfer", "", {"to": "vpn-2"})]
    for node in cluster.nodes.values():
        node.leader = None
    assert cluster.run("leader", "transfer").exit_code == 3
    cluster.stop()
    assert cluster.run("leader", "transfer").exit_code == 1


def test_an_outcome_is_queried_at_the_node_that_ran_the_operation(cluster: FakeCluster) -> None:
    """The id in the "outcome unknown" error identifies the node to ask."""
    op_id = OpId("vpn-2", 0xA1, 7)
    cluster.nodes["vpn-2"].outcomes[op_id] = {"outcome": "committed", "reason": None, "session": None}
    assert cluster.json("outcome", str(op_id))["outcome"] == "committed"
    assert "outcome  committed" in cluster.run("outcome", str(op_id)).stdout
    assert cluster.run("outcome", str(OpId("vpn-1", 0xA1, 7))).exit_code == 1
    assert cluster.run("outcome", str(op_id), "--node", "vpn-2").exit_code == 0
    other = cluster.run("outcome", str(op_id), "--node", "vpn-1")
    assert other.exit_code == 2 and "Only vpn-2 has a record" in other.stderr, "another node cannot know the operation"


def test_audit_tail_shows_the_last_events(cluster: FakeCluster) -> None:
    """Users get readable lines, and programs get JSON lines. A gap is shown as a gap."""
    node = cluster.nodes["vpn-1"]
    for session in ("a", "b", "c"):
        fields = {"session_id": session, "from_state": "ATTACHED", "to_state": "RECOVERING", "wall_ms": 0, "epoch": 2}
        cluster.call(lambda fields=fields: node.add_event(**fields))
    cluster.call(lambda: node.add_event(event="AuditGap", **{"from": 4, "to": 4}))
    shown = cluster.run("audit", "tail", "--lines", "2").stdout.splitlines()
    assert shown[0] == f"       3 {format_timestamp(0)} Detached  c  ATTACHED -> RECOVERING  epoch 2"
    assert "events 4 to 4 are not in this node's files" in shown[1]
    lines = cluster.run("audit", "tail", "--after", "0", "-o", "json").stdout.splitlines()
    assert len(lines) == 4


@pytest.mark.parametrize("command", ["status", "session list", "leader transfer", "audit tail", "run -n vpn-1"])
def test_a_bad_configuration_is_one_line_and_status_2(tmp_path: Path, command: str) -> None:
    """Every command reports the file, the key and the problem in one line."""
    path = tmp_path / "cluster.conf"
    path.write_text('cluster = "c"\n[timing]\nlease_tll_ms = 1\n')
    for file, problem in (
        (path, "line 3: timing.lease_tll_ms: this key is unknown"),
        (tmp_path / "none", "no such file"),
    ):
        result = cli(*command.split(), "-c", str(file))
        assert result.exit_code == 2
        assert result.stderr.startswith(f"raftstore: {file}: {problem}")
        assert result.stderr.count("\n") == 1


@pytest.mark.parametrize(
    ("command", "field", "value"),
    [
        (("session", "get", "s"), "cluster_time_ms", None),
        (("session", "get", "s"), "cluster_time_ms", "noon"),
        (("audit", "tail"), "event_seq", None),
        (("leader", "transfer"), "leader", None),
        (("status",), "nodes", 3),
        (("status",), "peers", [{"lag": 1}]),
    ],
)
def test_an_incompatible_response_is_reported_in_one_sentence(
    cluster: FakeCluster, command: tuple[str, ...], field: str, value: Any
) -> None:
    """A field is missing (None here) or has the wrong type. The error names the field and the node."""
    assert cluster.run("session", "create", "s").exit_code == 0
    node = cluster.nodes["vpn-1"]
    answer = {k: v for k, v in node.status().items() if k != field} | ({} if value is None else {field: value})
    node.status = lambda: answer  # type: ignore[method-assign]
    result = cluster.run(*command)
    assert result.exit_code == 1
    [line] = result.stderr.splitlines()
    named = "node" if field == "peers" else field  # The error names a field of the peer.
    assert line.startswith("raftstore: vpn-1 at unix:") and repr(named) in line and "another release" in line


def test_status_warns_before_a_certificate_expires(cluster: FakeCluster) -> None:
    """It names the node and the command."""
    for name, days in (("vpn-1", 29), ("vpn-2", 31)):
        end_ms = (time.time() + 86_400 * days) * 1_000
        cluster.nodes[name].extra_status = {
            "certificate_end_ms": end_ms,
            "certificate_renew_ms": end_ms - 30 * 86_400_000,
        }
    shown = " ".join(cluster.run("status").stdout.split())
    assert "install the new bundles: raftstore cert renew vpn-1" in shown
    assert "renew vpn-2" not in shown


def test_status_warns_of_a_certificate_when_its_node_says_that_it_is_due(cluster: FakeCluster) -> None:
    now_ms, hour_ms = time.time() * 1_000, 3_600_000
    fresh = {"certificate_end_ms": now_ms + 20 * hour_ms, "certificate_renew_ms": now_ms + 17 * hour_ms}
    due = fresh | {"certificate_renew_ms": now_ms - hour_ms}
    cluster.nodes["vpn-1"].extra_status = fresh
    cluster.nodes["vpn-2"].extra_status = due
    cluster.nodes["vpn-3"].extra_status = due | {"authority_renew_ms": now_ms - hour_ms}
    shown = " ".join(cluster.run("status").stdout.split())
    assert [name for name in cluster.nodes if f"cert renew {name}" in shown] == ["vpn-2"]
    assert "The CA of vpn-3 expires soon. Replace it: raftstore cert rotate-ca" in shown


def test_status_shows_the_problems_of_a_link(cluster: FakeCluster) -> None:
    cluster.nodes["vpn-1"].extra_status = {"link_problems": ["check the MTU"]}
    assert "vpn-1 warns: check the MTU" in cluster.run("status").stdout


def test_a_node_that_was_added_but_never_started_is_not_reported_as_gone(cluster: FakeCluster) -> None:
    """It has no vote yet, and the cluster has never heard from it. A witness that is gone has a vote."""
    cluster.stop("vpn-3")
    status = cluster.nodes["vpn-1"].status()
    away = peer_status("vpn-3", connected=False, voter=False)
    cluster.nodes["vpn-1"].extra_status = {"peers": [away], "nodes": status["nodes"][:2]}
    result = cluster.run("status")
    assert ["vpn-3", "-", "not", "started", "-", "-", "-", "-"] in [line.split() for line in result.stdout.splitlines()]
    assert (result.exit_code, result.stdout.endswith("machine: raftstore run --node vpn-3\n")) == (6, True)
    away["voter"] = True
    assert "vpn-3 is unreachable" in cluster.run("status").stdout


def test_expired_certificates_are_reported(cluster: FakeCluster, tmp_path: Path) -> None:
    """Their nodes are running, so advice to start them would not help."""
    ended_ms = (time.time() - 86_400) * 1_000
    cluster.nodes["vpn-2"].extra_status = {"certificate_end_ms": ended_ms, "certificate_renew_ms": ended_ms - 1}
    result = cluster.run("status")
    assert (result.exit_code, result.stdout.endswith("nodes: raftstore cert renew vpn-2\n")) == (6, True)
    assert (
        f"The certificate of vpn-2 is valid until {datetime.fromtimestamp(ended_ms / 1_000, UTC):%F}" in result.stdout
    )

    pki = Pki(tmp_path)
    old = issue_node(pki.ca, "test", "vpn-1", now=datetime.now(UTC) - LEAF_LIFE - timedelta(days=1))
    old.write(tmp_path / "old.pem", tmp_path / "old.key")
    tls = pki.server()
    tls._server = server_context(pki.files("old"))
    api = Api(FakeNode("vpn-1"), ApiEndpoint("tcp", None, Address("127.0.0.1", 0)), tls)
    cluster.on_loop(api.start())
    cluster.stop()
    cluster.path.write_text(CONFIG.replace("unix:1.sock", f"tcp:127.0.0.1:{api.port}"))
    status, one, some = cluster.run("status"), cluster.run("drain", "-n", "vpn-1"), cluster.run("session", "list")
    old.write(tmp_path / "operator.pem", tmp_path / "operator.key", overwrite=True)
    mine = cluster.run("status")
    cluster.on_loop(api.stop())
    assert (status.exit_code, status.stdout.endswith("nodes: raftstore cert renew vpn-1\n")) == (1, True)
    for refused in (one, some):
        assert "its certificate has expired" in refused.stderr and "`raftstore cert renew NODE...`" in refused.stderr
        assert "raftstore run" not in refused.stderr
    assert "operator.pem: this certificate expired on" in mine.stderr and "cert renew operator" in mine.stderr


def test_a_follower_learns_that_its_node_has_gone_away(cluster: FakeCluster) -> None:
    """The message includes the event number to resume from."""
    node = cluster.nodes["vpn-1"]
    cluster.call(node.add_event)

    async def leave() -> None:
        await until(lambda: node.readers)
        await cluster.servers.pop("vpn-1").stop()

    leaving = asyncio.run_coroutine_threadsafe(leave(), cluster.loop)
    result = cluster.run("audit", "tail", "--follow")
    leaving.result()
    assert result.exit_code == 1
    assert result.stderr == "raftstore: vpn-1 stopped answering. Resume with --after 1.\n"


def test_no_node_takes_over_from_a_sticky_node(cluster: FakeCluster) -> None:
    """Its sessions come back with it. The status says which command starts it."""
    cluster.path.write_text(CONFIG.replace('cluster = "test"', 'cluster = "test"\nstrategy = "sticky"'))
    for node in cluster.nodes.values():
        node.extra_status = {"strategy": "sticky"}
    cluster.stop("vpn-3")
    assert "a sticky node's sessions cannot move" in cluster.run("failover", "--from", "vpn-3").stderr
    assert cluster.run("status").stdout.endswith("run this on its machine: raftstore run --node vpn-3\n")
