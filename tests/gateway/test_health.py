"""What a gateway says about itself in its status, its readiness checks and its log."""

from __future__ import annotations

import asyncio

import pytest

from tests.gateway.data_path import gateways, until


def test_a_warning_is_shown_and_logged_once_and_the_gateway_stays_ready(caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        async with gateways(1) as (path,):
            assert path.node.status()["warnings"] == []
            for warnings in (["Add a route."], ["Add a route.", "Open a port."], []):
                path.warnings = warnings.copy
                await until(lambda wanted=warnings: path.node.status()["warnings"] == wanted)
                await until(lambda: path.node.status()["ready"])
            assert caplog.messages.count("vpn-1: Add a route.") == 1

    asyncio.run(main())


def test_a_gateway_tells_that_it_has_given_up() -> None:
    async def main() -> None:
        async with gateways(1) as (path,):
            assert not path.has_given_up
            path.may_release.clear()
            path.kernel["peer x"] = None
            assert "peer x" in await path.wait_failed()
            assert path.has_given_up

    asyncio.run(main())
