"""Each test sees the deprecation notices as if it ran in its own process."""

from __future__ import annotations

import pytest

from raftstore.compat import notices
from tests.cli.conftest import cluster  # noqa: F401 - a fixture


@pytest.fixture(autouse=True)
def no_notices_yet(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(notices, "_reported", set())
