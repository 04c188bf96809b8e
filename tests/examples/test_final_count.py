"""Runs the recipe that books a final count."""

import sqlite3
from contextlib import asynccontextmanager, closing

import pytest

from examples.recipes.final_count import SCHEMA, Meter
from tests.node.asking import ask_owner
from tests.node.handles.rig import PATIENCE_MS, has_value, servers

pytestmark = pytest.mark.usefixtures("without_tls")


class Books:
    def __init__(self, database):
        self.database = database
        self.meters = {}

    def on_release(self, handle):
        return self.meters[handle].release()

    def pass_bytes(self, handle, count):
        self.meters[handle] = Meter(self.database, handle)
        self.meters[handle].total += count
        return handle

    def totals(self):
        return [total for (total,) in self.database.execute("SELECT bytes FROM totals ORDER BY life")]


@asynccontextmanager
async def metered():
    with closing(sqlite3.connect(":memory:")) as database:
        database.execute(SCHEMA)
        books = Books(database)
        async with servers(on_release=books.on_release) as (first, second, _):
            yield books, first, second


async def test_each_life_is_booked_with_the_bytes_of_all_its_handles():
    async with metered() as (books, first, second):
        books.pass_bytes(await first.login(), 100)
        books.pass_bytes(await second.reconnect(counter=1), 20)
        assert books.totals() == []
        books.pass_bytes(await first.login(), 3)
        await second.host.end("alice", timeout_ms=PATIENCE_MS)
        await books.pass_bytes(await first.login(), 4).logout()
        await books.pass_bytes(await first.login(), 5).close()
        assert books.totals() == [120, 3, 4, 5]


async def test_a_life_that_outlasts_a_failed_login_is_not_counted_twice():
    async with metered() as (books, first, second):
        displaced = books.pass_bytes(await first.login(), 100)
        await ask_owner(first.node, second.id, "alice", is_login=True)
        await has_value(first, b"100")
        assert books.totals() == [100]
        await books.pass_bytes(await first.reconnect(counter=1), 20).logout()
        books.on_release(displaced)
        assert books.totals() == [120]
