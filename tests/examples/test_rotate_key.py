"""The recipe that rotates the sealing key."""

import asyncio
import itertools
from contextlib import AsyncExitStack

import pytest

from examples.recipes import rotate_key
from raftstore import Seal
from raftstore.client import Client
from raftstore.node.handles import holder
from raftstore.testing.waiting import until
from tests.node.handles.rig import PATIENCE_MS, address, both_hosts, servers, socket_of

OLD_KEY, NEW_KEY = bytes([1]) * 32, bytes([2]) * 32


class Program:
    """A server whose state for each client is a number."""

    def __init__(self, server, api):
        self.server = server
        self.api = api
        self.seal = Seal(OLD_KEY, rotate_key.PURPOSE)
        self.states = {}

    async def log_in(self, name):
        handle = await self.server.login(name, value=self.seal.seal(b"0", name))
        self.states[handle] = b"0"
        return handle

    async def reconnect(self, name, counter):
        session = await self.server.host.get(name)
        self.seal.open(session.value, name)
        handle = await self.server.host.reconnect(session, binding=address(), counter=counter, timeout_ms=PATIENCE_MS)
        self.states[handle] = self.seal.open(handle.value, name)
        return handle

    async def count(self, handle):
        self.states[handle] = b"%d" % (int(self.states[handle]) + 1)
        await handle.save(self.seal.seal(self.states[handle], handle.session_id))

    async def reseal(self):
        await rotate_key.reseal_live(filter(None, self.states), self.seal, self.states.get)
        await rotate_key.reseal_detached(self.server.host, self.api, self.server.id, self.seal, NEW_KEY)


class Load:
    """Clients that roam, save and disconnect. Each checks that it finds the state that it left."""

    def __init__(self, programs, names):
        self.programs = programs
        self.rounds = dict.fromkeys(names, 0)
        self.is_over = False

    async def client(self, name):
        await (await self.programs[0].log_in(name)).close()
        for counter, program in enumerate(itertools.cycle(self.programs), 1):
            handle = await program.reconnect(name, counter)
            assert int(program.states[handle]) == self.rounds[name]
            await program.count(handle)
            self.rounds[name] += 1
            if counter % 2:
                await handle.close()
            if self.is_over:
                return

    async def visit_all_nodes(self):
        goal = max(self.rounds.values()) + len(self.programs)
        await until(lambda: min(self.rounds.values()) > goal)


async def deploy(load, seal):
    for program in load.programs:
        program.seal = seal
        await load.visit_all_nodes()


@pytest.mark.slow
@both_hosts
async def test_a_rotation_under_load_logs_nobody_out(is_worker, monkeypatch):
    monkeypatch.setattr(holder, "PAGE_SESSIONS_MAX", 4)
    async with servers(is_worker=is_worker) as all_three, AsyncExitStack() as stack:
        programs = []
        for server in all_three:
            client = await stack.enter_async_context(Client(f"unix:{socket_of(server.node)}"))
            programs.append(Program(server, client if is_worker else server.node))
        idle = [await program.log_in(f"idle-{program.server.id}") for program in programs]
        away = [await program.log_in(f"away-{program.server.id}") for program in programs]
        for handle in away:
            await handle.close()
        await (await programs[0].log_in("ended")).logout()
        quiet = sorted(handle.session_id for handle in (*idle, *away))
        load = Load(programs, [f"busy-{number}" for number in range(6)])

        async def is_resealed():
            await asyncio.gather(*(program.reseal() for program in programs))
            return not await rotate_key.still_need_old_key(programs[0].server.host, NEW_KEY)

        async with asyncio.TaskGroup() as clients:
            for name in load.rounds:
                clients.create_task(load.client(name))
            await deploy(load, rotate_key.first_deployment(OLD_KEY, NEW_KEY))
            await deploy(load, rotate_key.second_deployment(OLD_KEY, NEW_KEY))
            assert await rotate_key.still_need_old_key(programs[0].server.host, NEW_KEY) == quiet
            await until(is_resealed)
            await deploy(load, Seal(NEW_KEY, rotate_key.PURPOSE))
            load.is_over = True
        assert all(idle)
        for name in quiet:
            assert await programs[0].reconnect(name, 1)


async def test_resealing_keeps_a_save_that_is_in_flight():
    async with servers(1) as (server,):
        program = Program(server, server.node)
        handle = await program.log_in("alice")
        program.seal = rotate_key.second_deployment(OLD_KEY, NEW_KEY)
        await asyncio.gather(program.count(handle), program.reseal())
        assert program.seal.open((await server.node.get("alice")).value, "alice") == b"1"
