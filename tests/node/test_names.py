"""Every node's audit trail records on whose behalf a node acted, through all steps of a longer procedure."""

import pytest

from raftstore import local_cluster
from raftstore.errors import InvalidArgument
from tests.support.virtual_cluster import BINDING


async def test_every_step_names_the_requester() -> None:
    """Without a name, the node's own program made the request. The new owner proposes its own take."""

    async def main() -> list[tuple[str, str, str | None]]:
        async with local_cluster(3) as nodes:
            first, second = nodes["vpn-1"], nodes["vpn-2"]
            await first.create("s", binding=BINDING)
            await first.asked_by("alice").migrate("s", expected_version=1, to="vpn-2")
            await second.resume("s", expected_version=3, binding=BINDING)
            await first.attach("s", binding=BINDING, nonce=1, create=True)
            await first.asked_by("bob").change_table(0, {"key": b"value"})
            assert (await first.asked_by("carol").drain())["moved"] == 1
            with pytest.raises(InvalidArgument, match="asked_by"):
                first.asked_by("two words")
            found = []
            async for event in nodes["vpn-3"].events():
                if event["node"] is not None and event["event"] != "NodeJoined":
                    found.append((event["event"], event["node"], event["asked_by"]))
                if event["number"] == first.audit_end() == nodes["vpn-3"].audit_end():
                    return found
        raise AssertionError

    assert await main() == [
        ("SessionCreated", "vpn-1", None),
        ("Frozen", "vpn-1", "alice"),
        ("OwnerChanged", "vpn-1", "alice"),
        ("Resumed", "vpn-2", None),
        ("OwnerChanged", "vpn-1", None),
        ("TableChanged", "vpn-1", "bob"),
        ("NodeDraining", "vpn-1", "carol"),
        ("Frozen", "vpn-1", "carol"),
        ("OwnerChanged", "vpn-1", "carol"),
    ]
