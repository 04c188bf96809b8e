"""A node tells when its certificate ends, wherever an operator may look."""

import asyncio

from raftstore import local_cluster


def test_a_node_says_when_its_certificate_ends() -> None:
    """The status and the readiness check have the date."""

    async def main() -> None:
        async with local_cluster(1) as nodes:
            node = nodes["vpn-1"]
            end, status = node.certificates.checked.end, node.status()
            assert status["certificate_end_ms"] == end.timestamp() * 1_000
            assert status["authorities"] == [status["authority"]]
            assert ("certificate", True, f"expires on {end:%Y-%m-%d}") in node.ready()

    asyncio.run(main())
