"""`raftstore session`: its arguments, its output, and its exit status for scripts."""

import asyncio
import json
import re
from base64 import b64encode
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from raftstore.core.proposals import BEFORE_PROPOSAL
from raftstore.errors import OutcomeUnknown, Rejected, Unavailable
from raftstore.routing import Placement
from raftstore.types import Binding, OpId, Reason, SessionState, with_value

if TYPE_CHECKING:
    from tests.support.fake_cluster import FakeCluster


def test_a_session_is_moved_through_its_states(cluster: FakeCluster) -> None:
    """Each command makes one transition and shows the session after it."""
    steps = [
        (["create", "s", "--binding", "t1", "udp", "h:1", "--ttl", "90s", "--policy", "deny"], "ATTACHED"),
        (["detach", "s", "-e", "1", "--reason", "NO_DELIVERY"], "RECOVERING"),
        (["reattach", "s", "-e", "2", "-b", "t2", "udp", "h:2", "--nonce", "3"], "ATTACHED"),
        (["renew", "s", "-e", "3", "--ttl", "1h"], "ATTACHED"),
        (["migrate", "s", "-e", "4", "--to", "vpn-2"], "FROZEN"),
        (["resume", "s", "-e", "5"], "RECOVERING"),
        (["failover", "s", "-e", "6"], "RECOVERING"),
        (["terminate", "s", "-e", "7", "--operator"], "TERMINATED"),
        (["create", "s", "-e", "8"], "RECOVERING"),
        (["attach", "s", "-b", "t3", "udp", "h:3", "--nonce", "4"], "ATTACHED"),
    ]
    for version, (arguments, state) in enumerate(steps, 1):
        session = cluster.json("session", *arguments)["session"]
        assert (session["state"], session["state_version"]) == (state, version)
    calls = cluster.nodes["vpn-1"].calls
    assert calls[0][2] == {
        "binding": Binding("t1", "udp", "h:1"),
        "ttl_ms": 90_000,
        "policy": "deny",
        "timeout_ms": 5000,
    }
    assert calls[3][2]["ttl_ms"] == 3_600_000
    assert calls[7][2]["operator"] is True
    assert (calls[8][0], calls[8][2]["expected_version"]) == ("revive", 8)


def test_attach_passes_its_options_to_the_node(cluster: FakeCluster) -> None:
    cluster.run("session", "create", "s")
    attach = ("session", "attach", "s", "-b", "t1", "udp", "h:1")
    cluster.json(*attach)
    cluster.json(*attach, "--no-create", "--expected-epoch", "1", "--ttl", "90s", "--policy", "terminate")
    plain, with_terms = (arguments for name, _, arguments in cluster.nodes["vpn-1"].calls if name == "attach")
    assert plain == {"binding": Binding("t1", "udp", "h:1"), "create": True, "timeout_ms": 5000}
    assert with_terms == plain | {"create": False, "expected_epoch": 1, "ttl_ms": 90_000, "policy": "terminate"}


def test_a_value_comes_from_a_file_and_is_never_shown(cluster: FakeCluster, tmp_path: Path) -> None:
    file = tmp_path / "value"
    for value, command in ((b"\xffsecret\n", ["create", "s"]), (b"secret", ["set-value", "s", "-e", "1"])):
        file.write_bytes(value)
        assert "value" not in cluster.json("session", *command, "--value-file", str(file))["session"]
        assert cluster.nodes["vpn-1"].sessions["s"].value == value
    file.write_bytes(bytes(513))
    refused = cluster.run("session", "create", "t", "--value-file", str(file))
    assert refused.exit_code == 2 and "at most 512 bytes" in refused.stderr
    assert "No such file" in cluster.run("session", "create", "t", "--value-file", str(tmp_path / "none")).stderr


def test_explain_asks_the_owner_whether_it_is_acting(cluster: FakeCluster) -> None:
    cluster.run("session", "create", "s", "-b", "t1", "udp", "h:1", "--node", "vpn-2")
    cluster.nodes["vpn-1"].sessions = cluster.nodes["vpn-2"].sessions
    assert "served by" not in cluster.run("session", "explain", "s", "--node", "vpn-1").stdout
    cluster.nodes["vpn-2"].why_unserved = "vpn-2 has stopped"
    assert "nobody, because vpn-2 has stopped" in cluster.run("session", "explain", "s", "--node", "vpn-1").stdout
    cluster.stop("vpn-2")
    alone = cluster.run("session", "explain", "s", "--node", "vpn-1")
    assert alone.exit_code == 0 and "Only the owner vpn-2 knows" in alone.stderr


def test_tables_are_human_readable(cluster: FakeCluster) -> None:
    """A single session has a line for each field, and many sessions have a table. A pipe gets every value in full."""
    name = "a-very-long-session-id-that-must-not-be-cut-off-anywhere-in-here"
    made = cluster.run("session", "create", name, "-b", "t1", "udp", "h:1").stdout
    assert re.search(r"^binding +t1 udp h:1 *$", made, re.M)
    for shown in (made, cluster.run("session", "get", name).stdout):
        assert re.search(r"^expires +in 60 min *$", shown, re.M)
    listed = cluster.run("session", "list").stdout
    assert listed.startswith("SESSION ")
    assert name in listed


def test_every_view_of_a_session_shows_where_it_belongs(cluster: FakeCluster) -> None:
    """vpn-1 owns the sessions, but another node would be preferred. Every command shows both."""
    prefers = cluster.nodes["vpn-1"].preferred_owner
    for name in (next(f"s{i}" for i in range(99) if prefers(f"s{i}") == node) for node in ("vpn-2", "vpn-3")):
        line = re.compile(rf"^preferred owner +{prefers(name)} *$", re.M)
        assert line.search(cluster.run("session", "create", name).stdout)
        for command in (["get", name], ["get", name, "--local"], ["explain", name]):
            assert line.search(cluster.run("session", *command).stdout), command
            shown = cluster.json("session", *command)["session"]
            assert (shown["owner"], shown["preferred_owner"]) == ("vpn-1", prefers(name)), command
        made = cluster.json("session", "create", f"{name}-too")["session"]
        assert made["preferred_owner"] == prefers(f"{name}-too")
    listed = cluster.json("session", "list")["sessions"]
    assert len(listed) == 4
    assert [s["preferred_owner"] for s in listed] == [prefers(s["session_id"]) for s in listed]


def test_no_node_is_preferred_if_none_takes_sessions(cluster: FakeCluster) -> None:
    """The preferred owner is empty if every node has weight 0."""
    cluster.nodes["vpn-1"].places = Placement({"vpn-1": 0})
    assert re.search(r"^preferred owner +- *$", cluster.run("session", "create", "s").stdout, re.M)
    assert cluster.json("session", "get", "s")["session"]["preferred_owner"] is None


def test_a_refusal_names_the_node_to_ask(cluster: FakeCluster) -> None:
    """The error shows the node's own explanation and the option to use. The JSON has all of it."""
    cluster.run("session", "create", "s")
    node = cluster.nodes["vpn-1"]
    node.failure = Rejected(Reason.OWNERSHIP_CONFLICT, owner="vpn-2", detail="session maps to vpn-2")
    result = cluster.run("session", "renew", "s", "-e", "1", "--ttl", "1h", "-o", "json")
    assert result.stderr == (
        "raftstore: rejected: OWNERSHIP_CONFLICT: session maps to vpn-2. Ask that node with --node vpn-2.\n"
    )
    assert (result.exit_code, json.loads(result.stdout)) == (
        4,
        {
            "outcome": "rejected",
            "reason": "OWNERSHIP_CONFLICT",
            "session": None,
            "owner": "vpn-2",
            "detail": "session maps to vpn-2",
            "preferred_owner": node.preferred_owner("s"),
        },
    )
    node.failure = None
    body = json.loads(cluster.run("session", "detach", "s", "-e", "9", "-o", "json").stdout)
    assert body["session"]["preferred_owner"] == node.preferred_owner("s")
    for read in ("get", "explain"):
        body = json.loads(cluster.run("session", read, "none", "-o", "json").stdout)
        assert (body["reason"], body["preferred_owner"]) == ("SESSION_NOT_FOUND", node.preferred_owner("none"))


def test_a_refusal_before_a_proposal_says_that_nothing_was_changed(cluster: FakeCluster) -> None:
    for reason in sorted(BEFORE_PROPOSAL):
        cluster.nodes["vpn-1"].failure = Unavailable(reason)
        assert "Nothing was changed." in cluster.run("session", "create", "s").stderr, reason


def test_markup_in_names_is_shown_literally(cluster: FakeCluster) -> None:
    """A session id cannot color or hide anything on an operator's screen."""
    cluster.run("session", "create", "[red]x[/red]")
    assert "[red]x[/red]" in cluster.run("session", "list").stdout


def test_lists_are_filtered_and_paged(cluster: FakeCluster) -> None:
    """If a page is full, stderr says how to get the next one, so that a pipe gets sessions only."""
    for i in range(3):
        cluster.run("session", "create", f"s{i}")
    page = cluster.json("session", "list", "--limit", "2")
    assert ([s["session_id"] for s in page["sessions"]], page["next"]) == (["s0", "s1"], "s1")
    page = cluster.json("session", "list", "--after", "s1", "--state", "recovering", "--owner", "vpn-1")
    assert [s["session_id"] for s in page["sessions"]] == ["s2"]
    assert "--after s1" in cluster.run("session", "list", "--limit", "2").stderr


def test_a_list_has_the_layout_of_other_json(cluster: FakeCluster) -> None:
    cluster.run("session", "create", 'a"\\/<b>')
    printed = cluster.run("session", "list", "--output", "json").stdout
    assert json.loads(printed)["sessions"]
    assert printed == json.dumps(json.loads(printed), indent=2) + "\n"


@pytest.mark.parametrize("count", [0, 4, 5])
def test_all_lists_every_page_of_a_prefix(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch, count: int) -> None:
    monkeypatch.setattr("raftstore.cli.session_list.PAGE_MAX", 2)
    ids = [f"bob/{number}" for number in range(count)]
    for session_id in ("alice/0", *ids, "bobby/0"):
        cluster.run("session", "create", session_id)
    listed = cluster.json("session", "list", "--prefix", "bob/", "--all")
    assert ([s["session_id"] for s in listed["sessions"]], listed["next"]) == (ids, None)
    rest = cluster.run("session", "list", "--prefix", "bob/", "--all", "--after", "bob/0")
    assert ([line.split()[0] for line in rest.stdout.splitlines()], rest.stderr) == (["SESSION", *ids[1:]], "")


def test_a_wildcard_in_a_prefix_is_pointed_out(cluster: FakeCluster) -> None:
    cluster.run("session", "create", "bob/0")
    assert "takes no wildcards" in cluster.run("session", "list", "--prefix", "bob/*").stderr


@pytest.mark.parametrize("words", ["get s", "list"])
@pytest.mark.parametrize(
    ("owner", "state", "has_majority", "gone"),
    [
        ("vpn-3", SessionState.ATTACHED, True, ["vpn-3"]),
        ("vpn-2", SessionState.ATTACHED, True, []),
        ("vpn-3", SessionState.TERMINATED, True, []),
        ("vpn-3", SessionState.ATTACHED, False, []),
    ],
)
def test_a_gone_owner_is_named(
    cluster: FakeCluster, words: str, owner: str, state: SessionState, has_majority: bool, gone: list[str]
) -> None:
    cluster.run("session", "create", "s")
    node = cluster.nodes["vpn-1"]
    node.sessions["s"] = node.sessions["s"]._replace(owner=owner, state=state)
    node.extra_status = {"quorum": has_majority}
    command = ("session", *words.split(), "--node", "vpn-1")
    assert re.findall(r"The owner (\S+) has no lease", cluster.run(*command).stderr) == gone
    assert cluster.json(*command)["gone_owners"] == gone


@pytest.mark.parametrize(("owner", "answers"), [("vpn-2", True), ("vpn-3", False)])
def test_terminate_gives_advice_that_works_with_a_dead_owner(cluster: FakeCluster, owner: str, answers: bool) -> None:
    cluster.nodes["vpn-1"].failure = Rejected(Reason.OWNERSHIP_CONFLICT, owner=owner)
    refused = cluster.run("session", "terminate", "s", "-e", "1", "--node", "vpn-1")
    assert (refused.exit_code, "`raftstore session end s`" in refused.stderr) == (4, True)
    assert (f"--node {owner}" in refused.stderr) == answers


def test_explain_shows_the_owner_since_when_and_why_a_reattach_would_fail(cluster: FakeCluster) -> None:
    """Shows the owner, the log index since which it has owned the session, and why a reattach here would be refused."""
    cluster.run("session", "create", "s")
    shown = cluster.run("session", "explain", "s").stdout
    assert "log index 17" in shown
    assert "OWNERSHIP_CONFLICT" in shown
    assert cluster.json("session", "explain", "s")["owned_since_index"] == 17
    unknown = cluster.run("session", "explain", "none")
    assert (unknown.exit_code, unknown.stderr.lower().count("no session has this id")) == (4, 1)


def test_explain_does_not_deny_a_session_that_belongs_to_another_node(cluster: FakeCluster) -> None:
    """A sticky node knows only its own sessions, so it names the node to ask."""
    detail = "the id names vpn-2: ask there"
    cluster.nodes["vpn-1"].failure = Rejected(Reason.OWNERSHIP_CONFLICT, owner="vpn-2", detail=detail)
    refused = cluster.run("session", "explain", "s", "-o", "json")
    assert (refused.exit_code, json.loads(refused.stdout)["owner"]) == (4, "vpn-2")
    assert "the id names vpn-2: ask there. Ask that node with --node vpn-2." in refused.stderr


def test_explain_does_not_deny_a_session_while_the_node_cannot_know(cluster: FakeCluster) -> None:
    """A node without a majority may lack the newest sessions, so it must not claim that one does not exist."""
    cluster.nodes["vpn-1"].failure = Unavailable(Reason.NO_QUORUM, "no leader")
    refused = cluster.run("session", "explain", "s")
    assert (refused.exit_code, "unavailable: NO_QUORUM: no leader" in refused.stderr) == (3, True)


def test_explain_says_why_a_session_has_ended(cluster: FakeCluster) -> None:
    """The reason is shown next to the state."""
    cluster.run("session", "create", "s")
    node = cluster.nodes["vpn-1"]
    node.sessions["s"] = node.sessions["s"]._replace(state=SessionState.TERMINATED, reason="OWNER_LOST")
    assert "TERMINATED (OWNER_LOST), version 1" in cluster.run("session", "explain", "s").stdout


OUTCOMES = [
    (Rejected(Reason.OWNER_STILL_LIVE), 4, "rejected: OWNER_STILL_LIVE. Its owner may still act", "rejected"),
    (Rejected(Reason.SESSION_NOT_FOUND), 4, "rejected: SESSION_NOT_FOUND", "rejected"),
    (Unavailable(Reason.NO_QUORUM, "cut off"), 3, "unavailable: NO_QUORUM: cut off", "unavailable"),
    (Unavailable(Reason.LEASE_LOST), 3, "unavailable: LEASE_LOST", "unavailable"),
    (Unavailable(Reason.OVERLOADED), 1, "unavailable: OVERLOADED. Nothing was changed. Try again", "unavailable"),
    (OutcomeUnknown(OpId("vpn-1", 0xA1, 7)), 5, "raftstore outcome vpn-1:00000000000000a1:7", "unknown"),
    (RuntimeError("bug"), 1, "HTTP 500: internal error", "error"),
]


@pytest.mark.parametrize(("failure", "code", "line", "outcome"), OUTCOMES, ids=[str(o[0])[:18] for o in OUTCOMES])
def test_every_outcome_has_its_exit_status(
    cluster: FakeCluster, failure: Exception, code: int, line: str, outcome: str
) -> None:
    """0 is success, 1 an error, 3 no majority, 4 rejected and 5 unknown. Errors are one line on stderr."""
    cluster.nodes["vpn-1"].failure = failure
    result = cluster.run("session", "create", "s")
    assert (result.exit_code, result.stdout) == (code, "")
    assert result.stderr.startswith("raftstore: ")
    assert line in result.stderr
    assert result.stderr.count("\n") == 1
    result = cluster.run("session", "create", "s", "-o", "json")
    assert (result.exit_code, json.loads(result.stdout)["outcome"]) == (code, outcome)


def test_a_rejection_shows_the_current_session(cluster: FakeCluster) -> None:
    """The error has everything the operator needs for the next command."""
    cluster.run("session", "create", "s")
    result = cluster.run("session", "detach", "s", "-e", "9")
    assert "s is RECOVERING at vpn-1, epoch 1, version 1" in result.stderr


def test_a_read_passes_its_timeout_to_the_node(cluster: FakeCluster) -> None:
    """This lets the node still report why it has no answer, for example that it has no majority."""
    cluster.run("session", "create", "s")
    cluster.run("session", "get", "s", "--timeout", "7")
    assert cluster.nodes["vpn-1"].calls[-1][2]["timeout_ms"] == 7_000


def test_a_timeout_means_an_unknown_outcome_only_for_changes(
    cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With a hung node, a change may have happened (5), whereas a read has simply failed (1)."""
    monkeypatch.setattr("raftstore.client.transport.ANSWER_MARGIN_S", 0.05)
    node = cluster.nodes["vpn-1"]
    node.hold = cluster.call(asyncio.Event)
    assert cluster.run("session", "create", "s", "-n", "vpn-1", "--timeout", "0.05").exit_code == 5
    result = cluster.run("session", "get", "s", "-n", "vpn-1", "--timeout", "0.05")
    assert (result.exit_code, "no answer in time" in result.stderr) == (1, True)
    cluster.call(node.hold.set)


USAGE = [
    (["session", "detach", "s"], "--expected-version"),
    (["session", "detach", "s", "-e", "0"], "0 is not in the range"),
    (["session", "detach", "s", "-e", "x"], "not a valid integer"),
    (["session", "renew", "s", "-e", "1", "--ttl", "5"], "'5' has no unit"),
    (["session", "renew", "s", "-e", "1", "--ttl", "-5s"], "'-5s' is negative"),
    (["session", "renew", "s", "-e", "1", "--ttl", "0s"], "--ttl must be at least 1 ms"),
    (["session", "create", "a b"], "session_id: must be"),
    (["session", "create", ""], "ID is empty"),
    (["session", "create", "x" * 65], "session_id: must be"),
    (["session", "create", "s", "-b", "t", "udp", "é"], "binding.remote: must be"),
    (["session", "migrate", "s", "-e", "1", "--to", "vpn-1"], "to: is this node itself"),
    (["session", "list", "--state", "GONE"], "is not one of"),
    (["session", "list", "--all", "--limit", "5"], "either --all or --limit"),
    (["session", "list", "--prefix", "Bob Smith"], "such as 'Bob_Smith'"),
    (["session", "get", "s", "--timeout", "0"], "must be at least 1 ms"),
    (["session", "get", "s", "-n", "vpn-9"], "there is no node 'vpn-9'. Use one of: vpn-1, vpn-2, vpn-3"),
    (["session", "steal", "s"], "No such command"),
    (["drain"], "--node ID"),
    (["leader", "transfer", "--to", "vpn-9"], "no node 'vpn-9'"),
    (["outcome", "x"], "NODE:INCARNATION:SEQ"),
]


@pytest.mark.parametrize(("arguments", "problem"), USAGE, ids=[" ".join(a)[8:40] for a, _ in USAGE])
def test_mistakes_are_usage_errors(cluster: FakeCluster, arguments: list[str], problem: str) -> None:
    """The exit status is 2, the error names the problem, and no node changes anything."""
    result = cluster.run(*arguments)
    assert result.exit_code == 2, result.output
    assert problem in " ".join(result.stderr.split())
    assert not any(node.sessions for node in cluster.nodes.values())


def test_the_words_of_a_reason_are_joined(cluster: FakeCluster) -> None:
    """The cluster accepts a single word. Input that cannot be joined losslessly is refused with a valid suggestion."""
    cluster.run("session", "create", "s")
    refused = cluster.run("session", "terminate", "s", "-e", "1", "--reason", "José left")
    assert (refused.exit_code, "such as 'Jose_left'" in refused.stderr) == (2, True)
    ended = cluster.run("session", "terminate", "s", "-e", "1", "--reason", "lost laptop")
    assert ended.stderr == "A reason cannot contain spaces, so it becomes lost_laptop.\n"
    assert cluster.nodes["vpn-1"].sessions["s"].reason == "lost_laptop"


def test_a_refused_id_or_nonce_comes_with_a_valid_suggestion(cluster: FakeCluster) -> None:
    for arguments, offer in (
        (["create", "Alice Smith"], "such as 'Alice_Smith'"),
        (["create", "Jos\udce9"], "printable ASCII"),  # from a terminal that does not send UTF-8
        (["attach", "s", "-b", "t", "udp", "h:1", "--nonce", str(2**60)], "date +%s%6N"),
    ):
        refused = cluster.run("session", *arguments)
        assert (refused.exit_code, offer in refused.stderr) == (2, True)


@pytest.mark.parametrize("output", ["table", "json"])
@pytest.mark.parametrize("words", ["get s", "get s --local", "list", "explain s", "renew s -e 1 --ttl 1h", "create s"])
def test_no_command_prints_a_value(cluster: FakeCluster, words: str, output: str) -> None:
    """The HTTP API returns it to an operator, so the commands have to drop it."""
    value = b"the key of a session"
    cluster.run("session", "create", "s")
    sessions = cluster.nodes["vpn-1"].sessions
    sessions["s"] = with_value(sessions["s"], value)
    printed = cluster.run("session", *words.split(), "-o", output).output
    assert "vpn-1" in printed
    assert not any(form in printed for form in (value.decode(), value.hex(), b64encode(value).decode()))
