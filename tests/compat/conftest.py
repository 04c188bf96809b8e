"""Each test hears the notices about deprecated names as if it ran in a process of its own."""

from __future__ import annotations

import pytest

from raftstore.compat import notices
from tests.cli.conftest import cluster  # noqa: F401 - a fixture


@pytest.fixture(autouse=True)
def nothing_told_yet(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(notices, "_reported", set())
