"""A gateway disables clients that have expired, on real nodes and without a data path."""

import asyncio
import time
from types import SimpleNamespace

import pytest

from raftstore import Rejected, local_cluster
from raftstore.node.gateway_api import GatewayApi
from raftstore.protocol.gateway_names import NOWHERE
from raftstore.protocol.ops import TABLE_VALUE_BYTES_MAX
from raftstore.wireguard.clients.entry import CLIENTS, DISABLED
from raftstore.wireguard.clients.expiry import EXPIRES, Expiry, expiring, expiry_of, storing
from raftstore.wireguard.expirer import Expirer
from tests.support.data_path import change, fill_disk, fill_queue

pytestmark = pytest.mark.usefixtures("without_tls")

ENTRY = b'{"key": "k"}'.ljust(TABLE_VALUE_BYTES_MAX)
PAST, FUTURE = 1_700_000_000, 4_000_000_000


def client(name, at_s, prefix=CLIENTS):
    return {prefix + name: ENTRY} | storing({}, name, Expiry("k", at_s))


async def write(node, changes):
    await node.change_table((await node.read_table()).version, changes)


async def own(node, *names):
    await asyncio.gather(*(node.create(name, binding=NOWHERE) for name in names))


def enabled(node):
    return sorted(name.removeprefix(CLIENTS) for name in node.table().entries if name.startswith(CLIENTS))


@pytest.mark.parametrize("entry_bytes_max", [4_096, 262_144])
async def test_exactly_the_expired_clients_are_disabled(entry_bytes_max):
    due = [f"{number:048}" for number in range(70)]
    async with local_cluster(1, limits={"entry_bytes_max": entry_bytes_max}) as nodes:
        node = nodes["vpn-1"]
        expirer = Expirer(GatewayApi(node))
        await own(node, *due, "later", "off", "damaged")
        for name in due:
            await write(node, client(name, PAST))
        await write(node, client("later", FUTURE))
        await write(node, client("off", PAST, DISABLED))
        await write(node, {CLIENTS + "damaged": ENTRY, EXPIRES + "damaged": b"[1"})
        await expirer.expire()
        assert enabled(node) == ["damaged", "later"]
        assert {node.table().entries[DISABLED + name] for name in due} == {ENTRY}
        reasons = [expirer.why_withdrawn(name) for name in (due[0], "off", "nobody")]
        assert reasons == ["CLIENT_EXPIRED", "DISABLED", "REMOVED"]

        await write(node, storing(node.table().entries, "later", Expiry("k", PAST)))
        await expirer.expire()
        assert enabled(node) == ["damaged"]


async def test_a_client_that_gets_more_time_at_the_last_moment_stays(monkeypatch):
    async with local_cluster(1) as nodes:
        node = nodes["vpn-1"]
        await write(node, client("alice", PAST))
        await own(node, "alice")
        former = node.table()
        await write(node, client("alice", FUTURE))
        expirer = Expirer(GatewayApi(node))
        with monkeypatch.context() as lagging, pytest.raises(Rejected, match="VERSION_MISMATCH"):
            lagging.setattr(type(node), "table", lambda _: former)
            await expirer.expire()
        await expirer.expire()
        assert enabled(node) == ["alice"] and expiry_of(node.table().entries, "alice").at_s == FUTURE


async def test_a_client_that_is_enabled_after_its_date_expires():
    """Only the client's entry changes, so the date is not among the changed names."""
    async with local_cluster(1) as nodes:
        node = nodes["vpn-1"]
        expirer = Expirer(GatewayApi(node))
        await own(node, "alice")
        await write(node, client("alice", PAST, DISABLED))
        await expirer.expire()
        await write(node, {DISABLED + "alice": None, CLIENTS + "alice": ENTRY})
        await expirer.expire()
        assert enabled(node) == []


async def test_a_clock_that_is_ahead_expires_only_the_clients_of_its_own_gateway(monkeypatch):
    async with local_cluster(3) as nodes:
        node = nodes["vpn-1"]
        for name in ("mine", "theirs", "new"):
            await change(node, client(name, FUTURE))
        await own(node, "mine")
        await own(nodes["vpn-2"], "theirs")
        monkeypatch.setattr("raftstore.wireguard.expirer.time", SimpleNamespace(time=lambda: FUTURE + 60))
        expirer = Expirer(GatewayApi(node))
        await expirer.expire()
        assert enabled(node) == ["new", "theirs"]

        await own(node, "new")  # The table has not changed.
        assert expirer.has_expired("new") and not expirer.has_expired("nobody")
        await expirer.expire()
        assert enabled(node) == ["theirs"]


@pytest.mark.parametrize("fill", [fill_disk, fill_queue])
async def test_an_overloaded_gateway_expires_its_clients(fill):
    async with local_cluster(1) as nodes:
        node = nodes["vpn-1"]
        await own(node, "alice")
        await write(node, client("alice", PAST))
        await fill(node)
        await Expirer(GatewayApi(node)).expire()
        assert enabled(node) == []


async def test_clients_that_expired_before_their_date_are_named_and_stay_disabled():
    async with local_cluster(1) as nodes:
        node = nodes["vpn-1"]
        expirer = Expirer(GatewayApi(node))

        async def warnings_after_expiry(name, at_s):
            await write(node, client(name, at_s))
            await write(node, expiring(node.table().entries, name, Expiry("k", at_s)))
            await expirer.expire()
            return expirer.warnings()

        await write(node, client("off", FUTURE, DISABLED))
        assert await warnings_after_expiry("on-time", PAST) == []
        assert await warnings_after_expiry("slight-skew", int(time.time()) + 5) == []
        (warning,) = await warnings_after_expiry("$(id)", FUTURE)
        assert warning.endswith(": raftstore wireguard enable '$(id)'")
        for number in range(8):
            (warning,) = await warnings_after_expiry(f"guest{number}", FUTURE)
        assert "$(id), guest0, guest1, guest2, guest3 and 4 more" in warning
        assert warning.endswith(": raftstore wireguard enable --expired-early")
        assert enabled(node) == []

        await write(node, dict.fromkeys(node.table().entries))
        await expirer.expire()
        assert expirer.warnings() == []
