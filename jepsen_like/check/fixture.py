"""The pytest fixture `check_gateway`. Add `pytest_plugins = ["jepsen_like.check.fixture"]` to your conftest.

It has no entry point, because pytest would then load it in every run and rewrite the assertions of all of raftstore.
"""

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from jepsen_like.check.blocking import Convicted, GatewayCheck
from jepsen_like.check.user_code import CouldNotCheck


@pytest.fixture
def check_gateway(tmp_path: Path) -> Iterator[Callable[..., GatewayCheck]]:
    """A function that takes the arguments of `GatewayCheck`, and returns a running check.

    If the test does not call `verify`, the fixture calls it at teardown.
    """
    checks = contextlib.ExitStack()

    def start(*arguments: Any, **options: Any) -> GatewayCheck:
        __tracebackhide__ = True
        return checks.enter_context(GatewayCheck(*arguments, **{"store": tmp_path / "store", **options}))

    yield start
    try:
        checks.close()
    except (Convicted, CouldNotCheck) as verdict:
        raise pytest.fail.Exception(str(verdict), pytrace=False) from None  # The traceback shows no test code.
