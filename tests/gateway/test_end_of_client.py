"""`end` does not pretend to remove a client whose gateway would start its session again."""

import pytest

from raftstore import InvalidArgument
from tests.support.data_path import carrier, change, gateways, serve


async def test_a_client_is_ended_only_after_its_entry_is_removed():
    async with gateways(3) as paths:
        await serve(paths, "alice")
        other = next(path for path in paths if path is not carrier(paths))
        with pytest.raises(InvalidArgument, match="remove the table entry client/alice"):
            await other.node.end("alice")
        await change(other.node, {"client/alice": None})
        await other.node.end("alice")
        assert not any(path.passes(b"alice") for path in paths)
