"""Callers, watchers and faults at random, and a check of every answer that a caller got.

Each attempt binds a transport with its own name, and the audit files show that name. So afterwards one can see what
really happened to the attempt. If the answer was "committed", it must be there exactly once. If it was refused, it must
not be there, and if the outcome was unknown, at most once.
"""

import asyncio
import contextlib
import random
from collections import defaultdict
from itertools import pairwise

from raftstore.client import NoAnswer, Unreachable
from raftstore.errors import OutcomeUnknown, RaftstoreError, Rejected, Unavailable
from tests.integration.real_waiting import binding, until

CALLERS = 24
WATCHERS = 4
LOOKS_MIN = 100
COMMITS_MIN = 51  # A busy machine commits few while the faults last, so the callers go on until they have so many.
LOOK_MAX_S = 0.5  # A frozen node does not answer, so the watcher then asks another one.
LOOK_PAUSE_S = 0.04  # Otherwise the watchers would take the processor time that nodes and callers need.
CALL_PAUSE_MIN_S, CALL_PAUSE_MAX_S = 0.04, 0.16  # still hundreds of changes in each storm
FAULTS = 5
OP_TIMEOUT_MS = 700
# How often a caller goes to the owner. Otherwise it goes to any node, which gives races and failovers.
OWNER_ASKED = 0.7
CALM_S = 0.3  # The pause between faults, in which callers make changes that the next fault can disturb.
FAULT_MIN_S, FAULT_MAX_S = 0.2, 2.6  # Some faults are shorter and some are longer than a lease.


class Storm:
    """The callers, the faults and the search for two owners of one session, all from one seed."""

    def __init__(self, cluster, nodes, seed, *, callers=CALLERS):
        self.cluster, self.nodes = cluster, nodes
        self.names = [f"storm-{number}" for number in range(callers)]
        self.chance = random.Random(seed)
        self.outcomes = {}  # For each attempt: what the caller was told, the session id, and the session that it got.
        self.over = False
        self.two_owners = []
        self.looks = 0

    async def attempt(self, node_id, name, known):
        """Ask the node for one operation, and return what the caller then knows of the session."""
        client, attempt = self.nodes[node_id], f"a{len(self.outcomes)}"
        self.outcomes[attempt] = ("unknown", name, None)
        arguments = {"binding": binding(attempt), "timeout_ms": OP_TIMEOUT_MS}
        try:
            if known is None:
                session = await client.create(name, **arguments)
            elif known.owner == node_id:
                session = await client.reattach(name, expected_version=known.state_version, **arguments)
            else:
                session = await client.failover(name, expected_version=known.state_version, **arguments)
        except Rejected as refusal:
            self.outcomes[attempt] = ("refused", name, None)
            return refusal.session or known
        except (Unavailable, Unreachable):
            self.outcomes[attempt] = ("refused", name, None)
            return known
        except (OutcomeUnknown, NoAnswer):
            return known
        self.outcomes[attempt] = ("committed", name, session)
        return session

    async def caller(self, name):
        known = None
        while not self.over:
            node_id = self.chance.choice(self.cluster.node_ids)
            if known is not None and self.chance.random() < OWNER_ASKED:
                node_id = known.owner
            known = await self.attempt(node_id, name, known)
            await asyncio.sleep(self.chance.uniform(CALL_PAUSE_MIN_S, CALL_PAUSE_MAX_S))

    async def watch(self):
        """Look for two owners: one node says yes, another says yes, and the first still says yes in the same epoch."""
        while not self.over:
            name = self.chance.choice(self.names)
            first, second = self.chance.sample(self.cluster.node_ids, 2)
            with contextlib.suppress(RaftstoreError, TimeoutError):
                one, two = await self.epoch(first, name), await self.epoch(second, name)
                self.looks += 1
                if one is not None and two is not None and await self.epoch(first, name) == one:
                    self.two_owners.append((name, first, one, second, two))
            await asyncio.sleep(LOOK_PAUSE_S)

    async def epoch(self, node_id, name):
        return await asyncio.wait_for(self.nodes[node_id].owned_epoch(name), LOOK_MAX_S)

    async def fault(self):
        """Cause a random fault at random nodes, and end it after a while."""
        kind = self.chance.choice(["kill", "freeze", "cut", "kill all", "freeze two"])
        victims = self.chance.sample(self.cluster.node_ids, {"kill all": 3, "freeze two": 2}.get(kind, 1))
        lasting_s = self.chance.uniform(FAULT_MIN_S, FAULT_MAX_S)
        if kind == "kill all":
            lasting_s = 0.0
        print(f"{kind}: {', '.join(victims)} for {lasting_s:.2f} s")
        if kind.startswith("kill"):
            self.cluster.kill(*victims)
        elif kind.startswith("freeze"):
            self.cluster.freeze(*victims)
        else:
            await self.cut(victims[0], [n for n in self.cluster.node_ids if n not in victims])
        await asyncio.sleep(lasting_s)
        if kind.startswith("kill"):
            self.cluster.start(*victims)
        elif kind.startswith("freeze"):
            self.cluster.thaw(*victims)
        else:
            await self.cut(victims[0], [])

    async def cut(self, node_id, peers):
        async def done():
            return await self.nodes[node_id].isolate(peers)

        await until(done, f"{node_id} is cut off from {peers}")

    async def faults(self):
        """Cause some faults, one after the other."""
        for _ in range(FAULTS):
            await asyncio.sleep(CALM_S)
            await self.fault()

    async def rage(self, work):
        """Run callers and watchers until the work is done and every node serves."""
        callers = [asyncio.create_task(self.caller(name)) for name in self.names]
        watchers = [asyncio.create_task(self.watch()) for _ in range(WATCHERS)]

        async def watched() -> bool:
            commits = sum(told == "committed" for told, _, _ in self.outcomes.values())
            return self.looks >= LOOKS_MIN and commits >= COMMITS_MIN

        try:
            await work
            await self.cluster.wait_ready(*self.cluster.node_ids)
            await until(watched, "watchers and callers have done enough")
        finally:
            # Stop callers and watchers after a failure too. A cancellation may not reach a watcher inside `wait_for`.
            self.over = True
        await asyncio.gather(*callers, *watchers)


def account(storm, events):
    """Compare every answer with the audit files, and return the wrong ones."""
    happened = defaultdict(list)
    for event in events:
        if event["event"] != "Refused":
            happened[event["detail"]].append(event)
    wrong = []
    for attempt, (told, name, session) in storm.outcomes.items():
        found = happened[attempt]
        if told == "committed":
            right = len(found) == 1 and all(
                (found[0][key] == getattr(session, key)) for key in ("session_id", "owner", "epoch", "state_version")
            )
        else:
            right = len(found) == 0 if told == "refused" else len(found) <= 1
        if not right:
            wrong.append((attempt, told, name, session, found))
    return wrong


def check(storm, witness):
    """Check that no session had two owners and that every answer was true, by the audit files of the node `witness`."""
    assert not storm.two_owners
    events = [event for name in storm.names for event in storm.cluster.audit_events(witness, name)]
    assert account(storm, events) == []
    for name in storm.names:
        history = storm.cluster.audit_history(witness, name)
        assert [version for _, _, version in history] == list(range(1, len(history) + 1))
        for (owner, epoch, _), (next_owner, next_epoch, _) in pairwise(history):
            assert next_epoch == epoch + (owner != next_owner)
