"""Runs the link tests on asyncio's event loop and on uvloop, and fails those that leave an unhandled error."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from tests.support.links import Pki
from tests.support.serving import LOOPS

Main = Callable[[], Awaitable[None]]


@pytest.fixture(params=LOOPS)
def run(request: pytest.FixtureRequest) -> Callable[[Main], None]:
    """Runs a test's coroutine function on a new event loop."""

    def run_main(main: Main) -> None:
        errors: list[dict[str, Any]] = []

        async def watched() -> None:
            asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
            await main()

        with asyncio.Runner(loop_factory=request.param) as runner:
            runner.run(watched())
        assert not errors

    return run_main


@pytest.fixture(scope="session")
def pki(tmp_path_factory: pytest.TempPathFactory) -> Pki:
    """The certificate authority of the tests' cluster. It issues a node's certificate when a test first asks for it."""
    return Pki(Path(tmp_path_factory.mktemp("pki")))
