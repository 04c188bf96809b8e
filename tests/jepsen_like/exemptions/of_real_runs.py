"""The borders of the checks that judge real nodes: by their audit trails, by their answers, or by their traffic."""

import asyncio
from types import SimpleNamespace as Fake

from jepsen_like.check.account import Account
from jepsen_like.check.findings import Judge
from jepsen_like.check.nodes.story import Broken, Pong, Read, Story
from jepsen_like.checkers import acknowledged, failovers, quorumless
from jepsen_like.checkers.trail import FIELDS
from jepsen_like.opening.handles.script import Missed, Script
from jepsen_like.tunnel.watch import Carriers, Watch
from raftstore import Session, SessionState
from tests.jepsen_like.checkers.short_histories import at, numbered, op
from tests.jepsen_like.exemptions.border import Border, case
from tests.jepsen_like.reference import MS, TEST


# --- audit trails -----------------------------------------------------------------------------------------------------
def audit(name, node, **more):
    return dict.fromkeys(FIELDS) | {"event": name, "node": node, "incarnation": "0a"} | more


def change(name, op, node, version, owner, **more):
    fields = {"session_id": "s", "from_state": "ATTACHED", "to_state": "ATTACHED"}
    return audit(name, node, op=op, state_version=version, owner=owner, **fields | more)


def finals(*events):
    """Return a trail in which these events follow the creation of a session at n1, which is event 3."""
    creation = change("SessionCreated", "create", "n1", 1, "n1", from_state=None)
    lines = enumerate([audit("NodeJoined", "n1"), audit("NodeJoined", "n2"), creation, *events], start=1)
    return {"n2": {"events": [line | {"number": number, "index": number, "seq": number} for number, line in lines]}}


@case
def within_a_lease(*events, incarnation="0a", knows=3):
    """These events are committed while a process of n1 has a lease."""

    def report(ms, node, **value):
        return at(ms + 1, "info", "lease", node=node, value={"asked": ms * MS, "remaining_ms": 2_000, **value})

    lease = report(1_000, "n1", incarnation=incarnation, event_seq=knows)
    proof = report(1_500, "n2", incarnation="0a", event_seq=3 + len(events))
    return failovers.check(numbered(lease, proof), {"max_clock_drift_ppm": 0}, finals(*events)).errors


def revived_after(op, node):
    end = change("Terminated", op, node, 2, "n1", to_state="TERMINATED")
    return within_a_lease(end, change("Revived", "revive", "n2", 3, "n2", from_state="TERMINATED"))


@case
def detached_despite_a_refusal(asked_reason):
    caller = {"process": 1, "key": "s", "node": "n1"}
    invocation = at(1, "invoke", "detach", value={"expected_version": 1, "reason": asked_reason}, **caller)
    refusal = at(2, "fail", "detach", value={"reason": "NO_QUORUM", "session": None}, **caller)
    trail = finals(change("Detached", "detach", "n1", 2, "n1", to_state="RECOVERING", reason="LEASE_LAPSED"))
    return acknowledged.check(numbered(invocation, refusal), TEST, trail).errors


FAILOVER = change("OwnerChanged", "failover", "n2", 2, "n2")
LEFT = audit("NodeLeft", "n1")

TRAILS = [
    Border(
        failovers._seizure,
        'before["node"] == owner and before["op"] != "sweep"',
        quoting="unless the owner has ended the session itself",
        inside=revived_after("terminate", "n1"),
        outside=[revived_after("terminate", "n2"), revived_after("sweep", "n1")],
    ),
    Border(
        failovers._seizure,
        'event["node"] != owner',
        quoting="The old owner stops acting",
        inside=within_a_lease(change("OwnerChanged", "transfer", "n1", 2, "n2")),
        outside=[within_a_lease(change("OwnerChanged", "transfer", "n3", 2, "n2"))],
    ),
    Border(
        failovers.Evidence.__init__,
        "report.process in joined",
        quoting="what the old cluster last acknowledged",
        inside=within_a_lease(FAILOVER, incarnation="0f"),
        outside=[within_a_lease(audit("NodeJoined", "n1", incarnation="0f"), FAILOVER, incarnation="0f")],
    ),
    Border(
        failovers.Evidence._binds,
        "lease.event_seq < self._left.get(lease.process, 0) < number",
        quoting="In a graceful shutdown",
        inside=within_a_lease(LEFT, FAILOVER),
        outside=[
            within_a_lease(FAILOVER, LEFT),
            within_a_lease(LEFT, FAILOVER, knows=4),
            within_a_lease(LEFT | {"incarnation": "0b"}, FAILOVER),
        ],
    ),
    Border(
        acknowledged._fits,
        'op.args.get("reason") in (None, LAPSED)',
        quoting="such sessions then wait",
        inside=detached_despite_a_refusal("WORKER_LOST"),
        outside=[detached_despite_a_refusal("LEASE_LAPSED"), detached_despite_a_refusal(None)],
    ),
]


# --- nodes without a majority -----------------------------------------------------------------------------------------
@case
def in_doubt_at_a_deaf_node(f="set_value", reason="DEADLINE_PASSED", **asked):
    invocation, unknown = op(8_000, 8_400, "info", 1, f=f, error=reason, value={"reason": reason})
    history = numbered(at(0, "info", "deaf", node="n1", value=True), invocation | {"value": asked}, unknown)
    return quorumless.check(history, TEST).errors


@case
def answered_without_a_majority(f):
    history = numbered(at(0, "ok", "quorum", node="n1", value=False), *op(8_000, 8_001, "ok", 1, f=f))
    return quorumless.check(history, TEST).errors


MINORITIES = [
    Border(
        quorumless._in_doubt,
        '(op.invoke.get("value") or {}).get("is_of_a_stop")',
        quoting="A stop waits until its limit",
        inside=in_doubt_at_a_deaf_node(is_of_a_stop=True),
        outside=[in_doubt_at_a_deaf_node()],
    ),
    Border(
        quorumless._in_doubt,
        'op.reason != "CALLER_LEFT"',
        inside=in_doubt_at_a_deaf_node(reason="CALLER_LEFT"),
        outside=[in_doubt_at_a_deaf_node()],
    ),
    Border(
        quorumless._in_doubt,
        'op.f == "migrate"',
        inside=in_doubt_at_a_deaf_node("migrate"),
        outside=[in_doubt_at_a_deaf_node("failover")],
    ),
    Border(
        quorumless._judge,
        'op.f == "get-local"',
        inside=answered_without_a_majority("get-local"),
        outside=[answered_without_a_majority("get")],
    ),
]


# --- the commands `check`, `workers` and `tunnel` ---------------------------------------------------------------------
def carry(account, ms):
    for f, after_ns in (("call", 0), ("done", 1)):
        account.take({"f": f, "at": ms * MS + after_ns, "what": "carry", "client": "alice", "session": None})


@case
def listed_by_two_gateways(*steps):
    """The first gateway takes these steps, and is restarted. Meanwhile the second one has carried the client."""
    accounts = first, second = Account("vpn-1", has_probe=False), Account("vpn-2", has_probe=False)
    start = {"f": "start", "at": 1, "gate": False, "prefix": "client/"}
    for account in accounts:
        account.take(start)
    for ms, step in enumerate(steps, start=10):
        if step == "carry":
            carry(first, ms)
        else:
            first.excuse()
    carry(second, 100)
    first.take(start | {"at": 400 * MS})
    for account, ms in ((first, 500), (second, 1_000)):
        account.take({"f": "listed", "at": (ms + 1) * MS, "asked": ms * MS, "clients": ["alice"]})
    return list(Judge(accounts, (), 100).findings(["alice"]))


@case
def served_after_its_end(*, may_log_in, created_at_ms):
    def read(second, state, created_at_ms):
        return Read(second * 10**9, second * 10**9, Session("id", state, "a", 1, 1, None, created_at_ms, 0))

    story = Story("alice", 1_000)
    story.add_read(read(0, SessionState.TERMINATED, 0))
    if may_log_in:
        story.add_possible_login()
    story.add_pong(Pong(9 * 10**9, 9 * 10**9, "a"))
    try:
        story.add_read(read(10, SessionState.ATTACHED, created_at_ms))
    except Broken as broken:
        return broken
    return None


@case
def unmet_expectation(*, has_lapsed=False, term=0):
    async def look():
        return Fake(has_lapsed=has_lapsed)

    async def highest_term():
        return term

    judgments = []
    script = Script(Fake(canaries={"a0": Fake(look=look)}), Fake(judge=lambda *judgment: judgments.append(judgment)))
    script._highest_term = highest_term
    try:
        asyncio.run(script.expect(None, False, "it has not happened", "s"))
    except Missed:
        return None
    return judgments


@case
def peer_at_two_gateways(*, is_balanced, has_addresses):
    peers = {"vpn-1": {"key": True}, "vpn-2": {"key": has_addresses}}
    watch = Fake(_peers=peers.get, _is_open=lambda _: True, _needs_addresses=is_balanced, _names={"key": "alice"})
    carriers = Carriers()
    for gateway in [*peers] * 2:
        carriers.add(gateway, Watch._carried(watch, gateway))
    return carriers.overlaps


COMMANDS = [
    Border(
        Account._listed,
        "clients - self._excused",
        extremes=("()", "clients"),
        quoting="from a gateway without a gate",
        inside=listed_by_two_gateways("carry", "order"),
        outside=[listed_by_two_gateways("carry"), listed_by_two_gateways("carry", "order", "carry")],
    ),
    Border(
        Story._follow_life,
        "self._may_have_logged_in and life != self._ended_life",
        inside=served_after_its_end(may_log_in=True, created_at_ms=5),
        outside=[
            served_after_its_end(may_log_in=False, created_at_ms=5),
            served_after_its_end(may_log_in=True, created_at_ms=0),
        ],
    ),
    Border(
        Script.expect,
        "await self._find_excuse()",
        inside=unmet_expectation(has_lapsed=True),
        outside=[unmet_expectation()],
    ),
    Border(
        Script._find_excuse,
        "await self._highest_term() != self._term",
        inside=unmet_expectation(term=1),
        outside=[unmet_expectation()],
    ),
    Border(
        Watch._carried,
        "has_addresses or not self._needs_addresses",
        inside=peer_at_two_gateways(is_balanced=True, has_addresses=False),
        outside=[
            peer_at_two_gateways(is_balanced=True, has_addresses=True),
            peer_at_two_gateways(is_balanced=False, has_addresses=False),
        ],
    ),
]

BORDERS = [*TRAILS, *MINORITIES, *COMMANDS]
