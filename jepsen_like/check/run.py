"""One check from start to verdict: three gateways, their clients, the faults, and the monitor."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from functools import partial
from pathlib import Path
from typing import Any

from jepsen_like.check import hints
from jepsen_like.check.account import Account
from jepsen_like.check.clients import HookClients, TableClients
from jepsen_like.check.faults import FaultInjector
from jepsen_like.check.findings import LINGERED, Finding, Judge, Removal
from jepsen_like.check.gateways import NODES, Gateways, home_of, journal_of
from jepsen_like.check.journal import JournalReader, now_ns, sum_of
from jepsen_like.check.overdue import CHECK_WAIT_MAX_S, FRESH_NS, GRACE_S, POLL_S, OverdueTimer
from jepsen_like.check.probing import Prober
from jepsen_like.check.subject import Subject
from jepsen_like.check.user_code import CouldNotCheck
from jepsen_like.cluster.cluster import ClusterError
from raftstore import InvalidArgument, RaftstoreError

JUDGE_S = 0.25  # or ten times as long as the last evaluation took
AFTERMATH_S = 5.0  # A client that lingers may be about to be served twice, which is the clearer finding.
MOVE_AGAIN_S = 0.5
UNEXPECTED_EXITS_MAX = 5  # Restarts allowed after unexpected exits. Beyond that there is no verdict.
FIRST_ERRORS_MAX = 6  # After this many exceptions before any `carry` has succeeded, there is no verdict.


class Found(Exception):  # noqa: N818 - an outcome
    """A guarantee was violated, so the check can stop. `Check.findings` has the details."""


class Check:
    """Runs in `directory`. All methods that wait raise Found or CouldNotCheck as soon as either applies."""

    def __init__(self, subject: Subject, directory: Path) -> None:
        self.subject = subject
        self.began_ns = now_ns()
        self.gateways = Gateways(subject, directory)
        self.accounts = {node: Account(node, has_probe=subject.probe is not None) for node in NODES}
        self.clients: list[str] = []  # including removed ones
        self.wanted: list[str] = []
        self.removals: list[Removal] = []
        self.changes = 0  # of entries
        self.findings: list[Finding] = []
        self.remarks: list[str] = []
        self.was_served = False
        self.faults = FaultInjector(self.gateways, self.accounts, self.clients)
        self._table = TableClients(self.gateways)
        self._hook = HookClients(self.gateways)
        self._judge = Judge(list(self.accounts.values()), self.removals, subject.lease_ms)
        self._journals = {node: JournalReader(journal_of(directory, node)) for node in NODES}
        self.probers = {
            node: Prober(subject.probe, node, home_of(directory, node), self.clients)
            for node in NODES
            if subject.probe is not None
        }
        self._added = 0
        self._unexpected_exits = 0
        self._exit_messages: dict[str, str] = {}
        self._arriving = asyncio.Lock()  # No client of a hook arrives while it is removed.
        self._tasks: list[asyncio.Task[None]] = []

    def seconds(self, at_ns: int | None = None) -> float:
        """Return this time, or the current one, in seconds since the check began."""
        return ((now_ns() if at_ns is None else at_ns) - self.began_ns) / 1e9

    # --- the beginning and the end ------------------------------------------------------------------------------------
    async def start(self) -> None:
        """Start three gateways, and wait until they run. The caller must call `close`, whatever happens."""
        try:
            await self.gateways.launch()
        except RaftstoreError as problem:
            raise CouldNotCheck(f"could not set up the cluster: {problem}") from None
        self._tasks.append(asyncio.create_task(self._watch()))
        try:
            await self.watched(self.gateways.begin())
        except ClusterError as problem:
            self._read()  # A journal may have a better reason.
            raise CouldNotCheck(str(problem)) from None
        await self._until(lambda: all(one.tick["at"] for one in self.accounts.values()), "the gateways to start")
        for prober in self.probers.values():
            prober.start()
        self._tasks.append(asyncio.create_task(self.faults.play_operator()))
        if self.subject.hook:
            self._tasks.append(asyncio.create_task(self._reconnect()))

    async def finish(self) -> None:
        """Heal all faults, and wait until each client is served and no removed one is."""
        await self.watched(self.faults.end_all())
        await self.settle()
        await self._wait_for_lists()
        self._read()
        self._look_for_findings()
        if self.findings:
            raise Found
        if not self.was_served:
            raise CouldNotCheck("no client was ever served, so nothing was checked")
        for method, _ in (key for account in self.accounts.values() for key in account.errors):
            if method != "close" and not any(account.successes[method] for account in self.accounts.values()):
                raise CouldNotCheck(f"`{method}` failed every time it was called")

    async def close(self) -> None:
        """Stop all processes and threads."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        for prober in self.probers.values():
            prober.stop()
        await self.gateways.close()

    # --- the watch ----------------------------------------------------------------------------------------------------
    async def watched[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run this work, unless the monitor finds a reason to stop first."""
        task = asyncio.create_task(work)
        try:
            done, _ = await asyncio.wait((task, *self._tasks), return_when=asyncio.FIRST_COMPLETED)
            for watcher in done - {task}:
                watcher.result()  # It ends only with an exception.
            return task.result()
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    async def _watch(self) -> None:
        due = 0.0
        while not self.findings:
            await asyncio.sleep(POLL_S)
            ended = [node for node in NODES if node not in self.faults.down and not self.gateways.is_running(node)]
            self._read()
            for node in ended:
                self._start_again(node)
            if (began := time.monotonic()) > due:
                self._look_for_findings()
                due = began + max(JUDGE_S, 10 * (time.monotonic() - began))
        due = time.monotonic() + AFTERMATH_S
        with contextlib.suppress(CouldNotCheck):
            while time.monotonic() < due and all(finding.kind == LINGERED for finding in self.findings):
                await asyncio.sleep(JUDGE_S)
                self._read()
                self._look_for_findings()
        raise Found

    def _look_for_findings(self) -> None:
        self.findings = self._judge.findings(self.clients) or self.findings

    def _read(self) -> None:
        for node, account in self.accounts.items():
            prober = self.probers.get(node)
            answers = [] if prober is None else prober.new_answers()  # before the journal, as `Account.probed` needs
            for note in self._journals[node].new_notes():
                if note["f"] == "failed":
                    again = " again, where an earlier process had run" if account.tick["at"] else ""
                    raise CouldNotCheck(f"{node} could not start{again}:\n{note['text']}")
                if note["f"] == "gave-up":
                    self._exit_messages[node] = note["text"]
                account.take(note)
            for answer in answers:
                account.probed(*answer)
            if prober is not None and prober.failure:
                raise CouldNotCheck(f"the probe failed:\n{prober.failure}")
        self.was_served = self.was_served or any(map(self.serving, self.clients))

    def _start_again(self, node: str) -> None:
        """Restart a process that exited unexpectedly, as systemd would."""
        why = self._exit_messages.pop(node, "") or f"its log ends with:\n{self.gateways.log_end(node)}"
        self._unexpected_exits += 1
        if self._unexpected_exits > UNEXPECTED_EXITS_MAX or not self.accounts[node].tick["at"]:
            raise CouldNotCheck(f"the process of {node} exited unexpectedly: {why}")
        self.remarks.append(f"The process of {node} exited unexpectedly and was restarted: {why}")
        self.gateways.start(node)

    # --- clients ------------------------------------------------------------------------------------------------------
    def serving(self, client: str, since_ns: int = 0, *, trusts_carry: bool = True) -> list[str]:
        """Return the gateways seen serving the client with its current entry, recently and after this time."""
        since_ns = max(since_ns, now_ns() - FRESH_NS) if not self.probers else since_ns
        current = [one for one in self.accounts.values() if self._judge.has_current_entry(one, client)]
        return [one.node for one in current if one.serves(client, since_ns, trusts_carry=trusts_carry)]

    async def add(self, client: str, entry: bytes | None = None) -> None:
        """Add a client. A gateway starts serving it about a lease later."""
        if client in self.wanted:
            raise ValueError(f"{client} is already a client")
        entry = self._next_entry(client, entry)
        self._judge.changed.pop(client, None)
        for removal in self.removals:
            if removal.client == client:
                removal.back_ns = min(removal.back_ns, now_ns())
        if client not in self.clients:
            self.clients.append(client)
        if not self.subject.hook:
            await self._retry(partial(self._table.change, self._name_of(client), entry), f"add {client}")
        self.wanted.append(client)

    async def change(self, client: str, entry: bytes | None = None) -> None:
        """Change a client's entry. From then on it counts as served only by a gateway that has carried the new one."""
        if self.subject.hook:
            raise ValueError("the clients of a hook have no entries")
        entry = self._next_entry(client, None) if entry is None else entry
        self._judge.changed[client] = sum_of(entry)
        self.changes += 1
        await self._retry(partial(self._table.change, self._name_of(client), entry), f"change {client}")

    def _next_entry(self, client: str, given: bytes | None) -> bytes:
        self._added += 1
        return self.subject.entry_of(client, self._added + 1) if given is None else given

    async def remove(self, client: str) -> None:
        """Remove a client, and wait until the removal is committed."""
        removal = Removal(client, now_ns())
        async with self._arriving:
            self.wanted.remove(client)
        self.removals.append(removal)
        if self.subject.hook:
            await self._retry(partial(self._hook.end, client), f"remove {client}")
        else:
            await self._retry(partial(self._table.change, self._name_of(client), None), f"remove {client}")
        removal.done_ns = now_ns()

    async def try_move(self, client: str, to: str) -> None:
        """Request a client move once. During a fault the request may be refused."""
        with contextlib.suppress(RaftstoreError):
            await self._table.move(client, to)

    async def try_login(self, client: str, at: str | None = None) -> None:
        """Let a hook's client log in once more, by default at its current gateway. That may be refused."""
        with contextlib.suppress(RaftstoreError):
            await self._hook.log_in(client, at)

    async def move(self, client: str, to: str) -> None:
        """Move a client, and wait until that gateway serves it. Retries, since a move can be refused or undone."""

        async def ask() -> None:
            while True:
                await self.try_move(client, to)
                await asyncio.sleep(MOVE_AGAIN_S)

        if self.subject.hook:
            await self.try_login(client)  # The binding then names another connection than the one to stop.
        asking = asyncio.create_task(ask())
        try:
            await self.wait_served(client, (to,))
        finally:
            asking.cancel()
            await asyncio.gather(asking, return_exceptions=True)

    def _name_of(self, client: str) -> str:
        return f"{self.accounts[NODES[0]].prefix}{client}"

    async def _retry(self, attempt: Callable[[], Awaitable[None]], what: str) -> None:
        deadline = time.monotonic() + CHECK_WAIT_MAX_S
        while True:
            try:
                return await attempt()
            except RaftstoreError as problem:
                if isinstance(problem, InvalidArgument) or time.monotonic() > deadline:
                    raise CouldNotCheck(f"could not {what}: {problem}") from None
            await asyncio.sleep(2 * POLL_S)

    async def _reconnect(self) -> None:
        """Reconnect a hook's clients when no gateway has them. An admitted client does not retry.

        One whose gateway has lost its lease in a partition logs in elsewhere, even if it has been taken over.
        """
        tried_ns: dict[str, int] = {}
        last_at: dict[str, str] = {}
        while True:
            await asyncio.sleep(POLL_S)
            for turn, client in enumerate(list(self.wanted)):
                holders = [one.node for one in self.accounts.values() if one.holds(client, now_ns() - FRESH_NS)]
                is_stranded = last_at.get(client) in set(self.faults.isolated()) - set(holders)
                if holders and not is_stranded:
                    if last_at.get(client) not in holders:
                        last_at[client] = holders[0]
                    tried_ns[client] = now_ns()
                elif is_stranded or now_ns() - tried_ns.get(client, 0) > FRESH_NS:
                    async with self._arriving:
                        with contextlib.suppress(RaftstoreError):
                            if client in self.wanted:
                                await self._hook.arrive(client, turn)
                                last_at.pop(client, None)
                    tried_ns[client] = now_ns()

    # --- waiting ------------------------------------------------------------------------------------------------------
    async def wait_served(self, client: str, among: tuple[str, ...] = NODES) -> str:
        """Wait until one of these gateways is seen to serve the client, and return it."""
        since_ns = now_ns()
        async for is_overdue in self._polls(f"{client} to be served by {' or '.join(among)}"):
            serving = self.serving(client, since_ns)
            if found := [node for node in serving if node in among]:
                return found[0]
            if is_overdue and serving:
                raise CouldNotCheck(f"{client} stays at {serving[0]} and does not move to {' or '.join(among)}")
            if is_overdue:
                self._convict_of([client], [])
        raise AssertionError("polling never ends")

    async def settle(self, *, trusts_carry: bool = False) -> None:
        """Wait until all gateways are ready, each client is served, and no removed one is.

        With `trusts_carry` a client need not be listed by `endpoints`. A hook has no other witness.
        """
        serving = partial(self.serving, trusts_carry=trusts_carry or bool(self.subject.hook))
        since_ns = now_ns()
        seen_ns: dict[str, int] = {}
        async for is_overdue in self._polls("the gateways to serve their clients, and only those"):
            seen_ns |= {client: now_ns() for client in self.wanted if serving(client, since_ns)}
            unready = [one for one in self.accounts.values() if one.tick["at"] < since_ns or one.tick["why_not"]]
            if unready and not is_overdue:
                since_ns = max(since_ns, min(one.tick["at"] for one in self.accounts.values()))
                continue  # Whatever a closed gate hides will show once it opens.
            if not all(account.was_probed(self.clients, since_ns) for account in self.accounts.values()):
                continue
            is_listed = all(account.was_listed(since_ns) for account in self.accounts.values())
            if not (is_listed or is_overdue or self.subject.hook):
                continue  # Until `endpoints` responds, a removed client may still be present.
            unserved = [client for client in self.wanted if not serving(client, since_ns)]
            if is_overdue:  # One lost probe packet is not a violation.
                unserved = [client for client in unserved if seen_ns.get(client, 0) < now_ns() - GRACE_S / 2 * 1e9]
            kept = [
                (removal, node)
                for removal in self.removals
                for node, account in self.accounts.items()
                if removal.client not in self.wanted and account.may_serve(removal.client, since_ns)
            ]
            if not unserved and not kept:
                self.remarks += [f"{one.node} did not become ready: {one.tick['why_not']}" for one in unready]
                return
            if is_overdue:
                self._convict_of(unserved, kept)

    async def _wait_for_lists(self) -> None:
        """Wait until a hook's lists have shown each client, so that even a short run judges them."""
        since_ns = now_ns()
        listing = [account for account in self.accounts.values() if account.successes["list"]]
        if listing:
            await self._until(
                lambda: all(account.has_hook_listed(self.wanted, since_ns) for account in listing),
                "the hook to list its clients",
            )

    def _convict_of(self, unserved: list[str], kept: list[tuple[Removal, str]]) -> None:
        if not self.was_served:
            raise CouldNotCheck(self._why_nothing_is_served())
        self.findings += [self._judge.still_served(removal, node, now_ns()) for removal, node in kept]
        self.findings += [self._judge.unserved(client, now_ns()) for client in unserved]
        raise Found

    def _why_nothing_is_served(self) -> str:
        why = f"no client was ever served. {hints.for_not_serving(self.accounts.values(), self.clients[0], now_ns())}"
        if not self.subject.hook and any(key[0] == "carry" for one in self.accounts.values() for key in one.errors):
            why += " If your clients need different entries, pass --entry or --entry-from, or `entry=` in a test."
        refusal = next((prober.last_refusal for prober in self.probers.values() if prober.last_refusal), "")
        return why + (f"\nThe probe raised:\n{refusal}" if refusal else "")

    async def _until(self, holds: Callable[[], bool], what: str) -> None:
        async for _ in self._polls(what):
            if holds():
                return

    async def _polls(self, what: str) -> AsyncIterator[bool]:
        """Yield after each poll whether the gateways are overdue."""
        accounts = list(self.accounts.values())
        timer = OverdueTimer(accounts, self.clients, self.subject.lease_ms)
        while not timer.has_timed_out:
            await self.watched(asyncio.sleep(POLL_S))
            has_only_failed = self.clients and not any(one.successes["carry"] for one in accounts)
            if has_only_failed and sum(one.errors.total() for one in accounts) > FIRST_ERRORS_MAX:
                raise CouldNotCheck(self._why_nothing_is_served())
            yield timer.poll()
        raise CouldNotCheck(f"timed out waiting for {what}. {timer.why_stuck()}")
