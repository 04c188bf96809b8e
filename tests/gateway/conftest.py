"""Shortens each gateway's sweep interval so that tests need not wait for it, and lets nodes start without TLS."""

import pytest

from raftstore.gateway import engine
from tests.gateway.gate_rig import site  # noqa: F401


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch, without_tls: None) -> None:
    monkeypatch.setattr(engine, "COMPARE_S", 0.1)
