"""`raftstore status` asks all nodes at once and shows a row for each, also for those that do not answer."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, NamedTuple

import click
from rich.console import Group
from rich.live import Live
from rich.text import Text

from raftstore.cli.exits import DEGRADED, ERROR, NO_QUORUM, OK
from raftstore.cli.output import console, duration, show, table_of
from raftstore.cli.target import Target, api_command
from raftstore.compat.options import interval_option, rounds_option

WATCH_EVERY_S = 1.0
HEADINGS = ("NODE", "ROLE", "STATE", "SESSIONS", "LEASE", "LAG")
WIDE_HEADINGS = ("BOUND", "TERM", "COMMIT", "APPLIED", "LAST CONTACT", "QUORUM", "CHAIN HEAD")
# The states that decide about the verdict.
SERVES, DRAINING, GONE, NO_MEMBER = "serves", "draining", "gone", "no member"
NO_ANSWER, NOT_STARTED = "no answer", "not started"
ORDINARY = {"SNAPSHOT_INSTALLED", "AUDIT_GAP"}  # Every node that starts with an empty directory reports these events.
WHY_NOT = {"stopped": "has stopped serving", "unanswered": "does not answer", "not_ready": "cannot serve now"}
NOT_IN_FILE = "cluster.conf has no [[node]] table for it"  # why a member cannot be asked
CROWD = 0.7  # `raftstore status` warns when living sessions take more than this part of sessions.sessions_max
CERTIFICATE_SOON_MS = 30 * 86_400_000  # how long before its end `raftstore status` speaks of a certificate
HEAD_SHOWN = 12  # digits of the chain head, which are enough to compare nodes by eye
UNRELEASED_SHOWN = 3  # sessions that a node could not give up, for each node


@click.command()
@click.option("--watch", "-w", is_flag=True, help="Show the table again and again until you press Ctrl-C.")
@click.option("--wide", is_flag=True, help="Add columns about the log, the connections and the audit chain.")
@interval_option
@rounds_option
@api_command
def status(target: Target, watch: bool, wide: bool, interval_s: float | None, rounds: int | None) -> None:
    """Show one row for each node, and at the end what is wrong and what to type.

    SESSIONS counts the sessions that a node owns, even if the node is gone. LAG says how many entries of the log it
    does not have yet. With --wide, BOUND counts the sessions for which the node may act right now. Equal CHAIN HEADs at
    one index, which stands behind the @, prove equal histories.

    The command needs no leader. Nodes that cannot be reached from here are shown as the others see them.

    \b
    Exit status:
      0  All nodes serve.
      6  The cluster serves, but a node does not, a gateway warns, or sessions wait for a new owner.
      3  No node has a majority, so the cluster refuses all changes.
      1  No node answers, or two nodes have different histories.
    """
    if watch and target.output == "table":
        _watch(target, wide, interval_s or WATCH_EVERY_S, rounds)
        return
    views = asyncio.run(ask_all(target))
    found = verdict(views)
    nodes = [view | {"node": name} for name, view in views.items()]
    show(target.output, {"nodes": nodes, "notes": [*remarks(views), str(found)]}, render(views, wide))
    if found.exit_code != OK:
        raise click.exceptions.Exit(found.exit_code)


def _watch(target: Target, wide: bool, interval_s: float, rounds: int | None) -> None:
    with suppress(KeyboardInterrupt), Live(console=console(), auto_refresh=False) as live:
        for shown in itertools.count(1):
            live.update(render(asyncio.run(ask_all(target)), wide), refresh=True)
            if shown == rounds:
                return
            time.sleep(interval_s)


async def ask_all(target: Target) -> dict[str, dict[str, Any]]:
    """Return the status of each node, as `Target.status_of` does.

    The cluster map says who the members are. If one was added from another machine, cluster.conf here may not say where
    its API is. Such a member counts as one that does not answer, so that no command overlooks it.
    """
    answers = await asyncio.gather(*map(target.status_of, target.nodes))
    views = {node.id: answer for node, answer in zip(target.nodes, answers, strict=True)}
    missing = [name for name in _members(views) if name not in views and target.node_id is None]
    return views | {name: {"unanswered": NOT_IN_FILE} for name in missing}


def render(views: dict[str, dict[str, Any]], wide: bool = False) -> Group:
    """The table, what deserves attention, and the verdict."""
    lines = []
    for row in rows(views):
        state = Text(row.state, {SERVES: "", NO_MEMBER: "dim"}.get(row.state, "red"))
        more = _wide_cells(views[row.node], row) * wide
        lines.append([row.node, row.role, state, row.sessions, duration(row.lease_ms), row.lag, *more])
    table = table_of(HEADINGS + WIDE_HEADINGS * wide, lines)
    return Group(table, "", *map(Text, remarks(views)), Text(str(verdict(views)), "bold"))


class Row(NamedTuple):
    """What `raftstore status` shows of a node first. None means that nobody who answers knows it."""

    node: str
    role: str | None
    state: str
    sessions: int | None
    lease_ms: int | None
    lag: int | None
    last_contact_ms: int | None


def rows(views: dict[str, dict[str, Any]]) -> list[Row]:
    """A row for each node, also for those that do not answer, as far as the others know them."""
    best = best_of(views)
    peers = {peer["node"]: peer for peer in best.get("peers", [])}
    members = _members(views)
    found = []
    for name, view in views.items():
        known: dict[str, Any] = next(
            (row for source in (best, view) for row in source.get("nodes", []) if row["node"] == name), {}
        )
        peer = {"lag": 0} if view.get("role") == "leader" else peers.get(name, {})
        state = NO_MEMBER if name not in members and "unanswered" in view else _state(view, best, known, peer)
        lease_ms = view.get("lease_remaining_ms", known.get("lease_remaining_ms"))
        numbers = (known.get("sessions"), lease_ms, peer.get("lag"), peer.get("last_contact_ms"))
        found.append(Row(name, view.get("role"), state, *numbers))
    return found


def best_of(views: dict[str, dict[str, Any]]) -> dict[str, Any]:
    """The answer that knows most about the other nodes: the leader's, or that of another node with a majority."""
    answers = [view for view in views.values() if "unanswered" not in view]
    return max(answers, key=lambda v: (v["quorum"], v["role"] == "leader", v["applied_index"]), default={})


def _state(view: dict[str, Any], best: dict[str, Any], known: dict[str, Any], peer: dict[str, Any]) -> str:
    if "unanswered" in view:
        if not best.get("quorum") or best.get("strategy") == "sticky":
            return NO_ANSWER
        if peer.get("connected") and known.get("live", True):
            return SERVES  # Perhaps only its API cannot be reached from here, as with a Unix socket on another machine.
        return GONE if known or peer.get("voter", True) else NOT_STARTED  # A witness has a vote, and nothing else.
    if view.get("stopped"):
        return "stopped"
    if not view.get("quorum"):
        return "no quorum"
    if known.get("draining"):
        return DRAINING
    return SERVES if view.get("ready") or view.get("is_witness") else "not ready"


def _wide_cells(view: dict[str, Any], row: Row) -> list[Any]:
    head = f"{view['chain_head'][:HEAD_SHOWN]} @{view['chain_index']}" if "chain_head" in view else None
    numbers = [view.get(key) for key in ("sessions_owned", "term", "commit_index", "applied_index")]
    return [*numbers, duration(row.last_contact_ms), view.get("quorum"), head]


def remarks(views: dict[str, dict[str, Any]]) -> list[str]:
    """What deserves attention beside the verdict, in sentences."""
    members = _members(views)
    notes = []
    for name, view in views.items():
        if name not in members:
            advice = "Delete its [[node]] table, or use `raftstore member add`"
            notes.append(f"{name} does not belong to the cluster. {advice}.")
        elif view.get("unanswered") == NOT_IN_FILE:
            notes.append(f"{name} belongs to the cluster, but {NOT_IN_FILE}. Add one.")
        elif view.get("quorum", True) or view["stopped"]:  # Without a majority, the nodes would all say the same.
            notes.append(_why_not(name, view))
        notes += _about_node(name, view)
    if not any(view.get("quorum") for view in views.values()):  # So one of them says it here.
        notes += [str(view["not_ready"]) for view in views.values() if view.get("not_ready")][:1]
    notes.append(next(filter(None, map(_crowd, views.values())), ""))  # All nodes know of the same sessions.
    notes.append(next(filter(None, map(_former_gateways, views.values())), ""))
    notes += [str(removed) for removed in _at_removed_nodes(views) if removed != verdict(views)]
    notes += _about_levels(views, members)
    return [note for note in notes if note and note.rstrip(".") != verdict(views).sentence]


def _members(views: dict[str, dict[str, Any]]) -> list[str]:
    """The members in the newest cluster map, or all nodes if there is none. Sticky nodes have none in common."""
    newest = max(views.values(), key=lambda view: view.get("map_version", 0))
    known = [] if newest.get("strategy") == "sticky" else newest.get("members")
    return known or list(views)


def _why_not(name: str, view: dict[str, Any]) -> str:
    """Why a node does not serve, or an empty text. A witness is never ready, because it only votes."""
    known = (key for key in WHY_NOT if view.get(key) and not (key == "not_ready" and view.get("is_witness")))
    return next((f"{name} {WHY_NOT[key]}: {view[key]}" for key in known), "")


def _about_node(name: str, view: dict[str, Any]) -> Iterator[str]:
    """What a node says about itself that deserves attention although it serves."""
    kinds = sorted({str(event.get("kind")) for event in view.get("security_events", [])} - ORDINARY)
    if kinds:
        yield f"{name} reports security events: {', '.join(kinds)}. Its log says more."
    for warning in view.get("warnings", []):
        yield f"{name} warns: {warning}"
    for kept in view.get("unreleased", [])[:UNRELEASED_SHOWN]:
        yield f"{name} keeps session {kept['session_id']}, because its gateway did not release it: {kept['problem']}"
    refused = [(client, known["problem"]) for client, known in view.get("clients", {}).items() if "problem" in known]
    for session_id, problem in refused[:UNRELEASED_SHOWN]:
        yield f"{name} cannot serve session {session_id}: {problem}"
    end_ms = view.get("certificate_end_ms")
    if end_ms and end_ms < time.time() * 1_000 + CERTIFICATE_SOON_MS:
        end = f"{datetime.fromtimestamp(end_ms / 1_000, UTC):%Y-%m-%d}"
        yield f"The certificate of {name} is valid until {end}. Renew it: raftstore cert renew {name}."
    drain = view.get("drain") or {}
    if "empty_in_ms" in drain:  # The sessions of a sticky node cannot move.
        empty_in = duration(drain["empty_in_ms"])
        yield f"{name} is draining: {drain['remaining']} sessions left, empty in {empty_in} at the latest"


def _former_gateways(view: dict[str, Any]) -> str:
    """Say for which gateways new clients wait. They have no gate, so only people can know that they have stopped."""
    if not view.get("waits_for"):
        return ""
    name = view["waits_for"][0]
    advice = f"If {name} serves nobody any more, type `raftstore failover --from {name}`"
    return f"New clients wait until {name} has released its own, because it has no gate. {advice}."


def _about_levels(views: dict[str, dict[str, Any]], members: list[str]) -> Iterator[str]:
    """What to type when all nodes run a release that speaks a higher protocol level.

    Each sticky node is a cluster of its own, and has its own level.
    """
    if best_of(views).get("strategy") == "sticky":
        for name, view in views.items():
            level, speaks = view.get("level", 0), view.get("level_max", 0)
            if 0 < level < speaks:
                yield (
                    f"{name} runs a release that speaks protocol level {speaks}, and uses level {level}. When it will "
                    f"not go back to the release before, type `raftstore config set level {speaks} --node {name}`."
                )
        return
    level = min(views.get(name, {}).get("level", 0) for name in members)
    speaks = min(views.get(name, {}).get("level_max", 0) for name in members)
    if 0 < level < speaks:
        yield (
            f"All nodes run a release that speaks protocol level {speaks}, and the cluster uses level {level}. When no "
            f"node will go back to the release before, type `raftstore config set level {speaks}`."
        )


def _crowd(view: dict[str, Any]) -> str:
    """Warn long before there are so many sessions that the cluster refuses new ones."""
    living, most = view.get("sessions_total", 0) - view.get("sessions_ended", 0), view.get("sessions_max", 0)
    if living <= CROWD * most:
        return ""
    return (
        f"There are {living} living sessions, and sessions.sessions_max is {most}. The cluster refuses new sessions "
        "when it is reached. Raise it in time: raftstore config set sessions.sessions_max NUMBER."
    )


def _divergent(views: dict[str, dict[str, Any]]) -> list[tuple[str, str, int]]:
    """Pairs of nodes whose audit chains differ at the same log index, with that index.

    Each sticky node has a log of its own, so their chains are not compared.
    """
    seen: dict[int, tuple[str, str]] = {}
    found = []
    for name, view in views.items():
        index, head = view.get("chain_index"), view.get("chain_head")
        if index is None or head is None or view.get("strategy") == "sticky":
            continue
        first, first_head = seen.setdefault(index, (name, head))
        if head != first_head:
            found.append((first, name, index))
    return found


class Verdict(NamedTuple):
    """The most important sentence about the cluster, the command that helps, if there is one, and the exit status."""

    exit_code: int
    sentence: str
    command: str = ""

    def __str__(self) -> str:
        return f"{self.sentence}: {self.command}" if self.command else f"{self.sentence}."


def verdict(views: dict[str, dict[str, Any]]) -> Verdict:
    """Say what is wrong and what to type. If several things are wrong, this is about the worst."""
    answered = [view for view in views.values() if "unanswered" not in view]
    serves, now_ms = any(view["quorum"] for view in answered), time.time() * 1_000
    ended = [n for n, v in views.items() if v.get("has_ended") or (v.get("certificate_end_ms") or now_ms) < now_ms]
    if ended:
        code = DEGRADED if serves else NO_QUORUM if answered else ERROR
        sentence = "Certificates have ended. Type this where ca.key is, and copy the new files to their nodes"
        return Verdict(code, sentence, f"raftstore cert renew {' '.join(ended)}")
    if not answered:
        return Verdict(ERROR, "No node answers. Start them. Embedded nodes answer if they were made with api=True")
    for a, b, index in _divergent(views):
        return Verdict(ERROR, f"{a} and {b} DIFFER at log index {index}. See STATE_DIVERGENCE in docs/trouble.md")
    if all(view["role"] == "new" for view in answered):
        sentence = "The nodes belong to no cluster yet. When all of them run, type this once"
        return Verdict(NO_QUORUM, sentence, "raftstore bootstrap")
    found = [row for row in rows(views) if row.state not in (SERVES, NO_MEMBER, DRAINING)]
    if not serves:
        silent = " and ".join(row.node for row in found if "unanswered" in views[row.node])
        remedy = f"Start {silent} again" if silent else "Look at the network between the nodes"
        return Verdict(NO_QUORUM, f"No node has a majority, so the cluster refuses all changes. {remedy}")
    for waiting in _at_removed_nodes(views):
        return waiting
    if not found:
        warners = [name for name, view in views.items() if view.get("warnings")]
        if warners:
            return Verdict(DEGRADED, f"The nodes serve, but packets may not pass. Mend what {warners[0]} warns of")
        return Verdict(OK, "The cluster serves")
    worst = max(found, key=lambda row: (row.state == GONE, row.sessions or 0))
    if worst.state in (NOT_STARTED, NO_ANSWER):
        is_new, start = worst.state == NOT_STARTED, f"raftstore run --node {worst.node}"
        problem = "was added and never started. Type" if is_new else "does not answer. If it does not run, type"
        return Verdict(DEGRADED, f"{worst.node} {problem} this on its machine", start)
    if worst.state != GONE:
        why = _why_not(worst.node, views[worst.node]) or f"{worst.node} cannot serve now"
        return Verdict(DEGRADED, why.rstrip("."))
    if not worst.sessions:
        return Verdict(DEGRADED, f"{worst.node} is gone, and no session waits for it. Start it again")
    return _needs_failover(worst.node, "is gone", worst.sessions)


def _at_removed_nodes(views: dict[str, dict[str, Any]]) -> list[Verdict]:
    """A verdict for each node that has left the cluster map and still owns sessions."""
    best = best_of(views)
    if not best.get("quorum") or not best.get("members") or best.get("strategy") == "sticky":
        return []
    removed = [row for row in best.get("nodes", []) if row["node"] not in best["members"]]
    return [_needs_failover(row["node"], "was removed", row["sessions"]) for row in removed if row["sessions"]]


def _needs_failover(node_id: str, fate: str, sessions: int) -> Verdict:
    return Verdict(DEGRADED, f"{node_id} {fate}; {sessions_wait(sessions)}", f"raftstore failover --from {node_id}")


def sessions_wait(count: int) -> str:
    """Say in good grammar that so many sessions wait."""
    return "1 session waits" if count == 1 else f"{count} sessions wait"
