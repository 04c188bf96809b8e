"""Which parts of its node a gateway may use, and of its gateway a mode. The import contract checks the imports."""

from dataclasses import fields

import pytest

from raftstore import InvalidArgument, local_cluster
from raftstore.gateway.modes.mode import Mode
from raftstore.testing.waiting import until
from tests.support.data_path import TIMING, DataPath, gateways


async def test_a_mode_gets_nothing_but_plain_functions():
    """A bound method or any other object would expose the gateway's internals."""
    async with gateways(1) as [path]:
        context = path.engine.mode._context
        given = {field.name: getattr(context, field.name) for field in fields(context)}
        assert given.pop("node_id") == "vpn-1"
        assert {type(function) for function in given.values()} == {type(lambda: None)}


class Greedy(Mode):
    """Wants every client here, and claims to carry them itself."""

    def fetch_with(self, session):
        return session.last_binding

    def carried_own(self):
        return tuple(self._context.clients())

    def release_own(self, session_id):
        raise AssertionError("a client is released by the data path, and the mode is not asked")


async def test_modes_with_wrong_wishes_never_serve_a_client_twice():
    async with gateways(3, mode=Greedy) as paths:
        node = paths[0].node
        await node.change_table(node.table().version, {"client/alice": b"alice"})
        served_by = []

        def has_moved_twice():
            passing = [path for path in paths if path.passes(b"alice")]
            assert len(passing) <= 1
            if passing and served_by[-1:] != passing:
                served_by.extend(passing)
            return len(served_by) > 2

        await until(has_moved_twice)


async def test_a_node_takes_only_one_gateway():
    async with local_cluster(1, timing=TIMING) as nodes:
        node = nodes["vpn-1"]
        DataPath(node, [])
        assert node.status()["mode"] == "shared"
        with pytest.raises(InvalidArgument, match="already has a gateway"):
            DataPath(node, [])
