"""Delays or refuses a node's operations, as a slow disk, a long link or an overload would."""

import asyncio
from contextlib import asynccontextmanager, contextmanager

from raftstore import Reason, Unavailable
from raftstore.core.proposals import Answer, Ticket
from raftstore.testing.waiting import until


class HeldCommits:
    """The held operations of some kinds, oldest first."""

    def __init__(self, server, kinds):
        self._node = server.node
        self._submit = server.node._runtime.submit
        self._kinds = kinds
        self.tickets = []
        self.sent = []  # the last field of each one that the node has tried to propose

    def submit(self, ticket):
        if ticket.request.op in self._kinds:
            self.sent.append(ticket.request.fields[-1])
            self.tickets.append(ticket)
        else:
            self._submit(ticket)

    async def wait(self):
        await until(lambda: self.tickets)

    async def let_through(self):
        """Propose the next one, and wait for the cluster's decision."""
        await self.wait()
        ticket = self.tickets.pop(0)
        self._node._call(lambda _: self._submit(ticket))
        await until(lambda: ticket.answer is not None and ticket.answer.decided)

    async def refuse(self):
        await self.wait()
        ticket = self.tickets.pop(0)
        self._node._call(lambda _: ticket.answered(Answer(True, Reason.OVERLOADED)))

    async def time_out(self):
        """Tell the caller that the outcome is unknown. The operation can still be let through."""
        await self.wait()
        ticket = self.tickets[-1]
        self._node._call(lambda _: ticket.answered(Answer(False, Reason.DEADLINE_PASSED)))

    async def commit_late(self):
        """Tell the caller that the outcome is unknown, and commit the operation afterwards."""
        await self.time_out()
        self.commit_for_nobody()

    def commit_for_nobody(self):
        """Commit the newest operation as if it had been on its way when its caller gave up."""
        ticket = self.tickets.pop()

        def submit(runtime):
            settle = runtime.core.replica._take_effect
            runtime.core.replica._take_effect = lambda one, answer, waits, now_ns: settle(
                one, answer, waits and one is not ticket, now_ns
            )
            ticket.deliver = None
            self._submit(ticket)

        self._node._call(submit)


@contextmanager
def held(server, *kinds):
    commits = HeldCommits(server, kinds)
    runtime = server.node._runtime
    runtime.submit = commits.submit
    try:
        yield commits
    finally:
        del runtime.submit
        for ticket in commits.tickets:
            server.node._call(lambda _, ticket=ticket: runtime.submit(ticket))


@asynccontextmanager
async def delayed(server, op, call):
    """The block runs while the call's first such operation is on its way. Yields a task, which is done afterwards."""
    task = asyncio.create_task(call)
    try:
        with held(server, op) as commits:
            await until(lambda: commits.tickets or task.done())
            assert not task.done(), task.result()
            yield task
        await asyncio.wait([task])
    finally:
        task.cancel()


async def arrive_late(server, ticket):
    """Commit an operation that the node would refuse by now, as if it had been sent before. Returns the record."""
    answers = []
    server.node._call(lambda runtime: runtime.core.submit(Ticket(ticket.request, answers.append)))
    await until(lambda: answers)
    return answers[0].record


def refuse_once(server, op):
    """Refuse the next such operation, as an overloaded node does."""
    writes = server.node._runtime.registry.writes

    async def commit(request):
        if request.op is not op:
            return await type(writes).commit(writes, request)
        del writes.commit
        raise Unavailable(Reason.OVERLOADED)

    writes.commit = commit
