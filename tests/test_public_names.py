"""Pins the public names, so that none appears or disappears by accident.

Programs rely on a name once the manual shows it. Add a new name here on purpose, and document it.
"""

import importlib
from unittest.mock import MagicMock

import pytest

from raftstore import Gateway

PUBLIC_NAMES = {
    "raftstore": {
        "Binding", "BlockingNode", "ChangeUnknown", "ClusterConfig", "ConfigError", "CorruptionError", "FormatError",
        "Gateway", "InvalidArgument", "Node", "OpId", "OutcomeUnknown", "RaftstoreError", "Reason", "Rejected",
        "Seal", "SealError", "Session", "SessionState", "StorageError", "Table", "TransportError", "Unavailable",
        "__version__", "blocking_local_cluster", "calm_collector", "local_cluster",
        "BlockingSessionHandle", "BlockingSessionHost", "Notice", "SessionHandle", "SessionHost",
        "BlockingWorkerHost", "WorkerHost", "DirectoryInUseError", "ListedSession", "Host", "BlockingHost",
        "EndReason", "Move", "MoveCause",
    },
    "raftstore.client": {
        "CertificateEnded", "Client", "Forbidden", "NoAnswer", "Placed", "RequestFailed", "Unreachable",
    },
    "raftstore.gateway": {"Gateway", "UserSpaceGate", "take_up"},
    "raftstore.hook": {"GatedPlace"},
    "raftstore.metrics": {"NodeCollector"},
    "raftstore.stand_in": {"stand_in_gate"},
    "jepsen_like.check": {"Convicted", "CouldNotCheck", "GatewayCheck"},
}  # fmt: skip
GATEWAY_MUST_FILL_IN = {"carry", "endpoints", "release"}
GATEWAY_MEMBERS = GATEWAY_MUST_FILL_IN | {
    "clients", "close", "gate", "has_given_up", "node", "old_gate", "prefix", "prepare", "problem", "start", "stop",
    "wait_failed", "warnings", "why_not_serving",
}  # fmt: skip


@pytest.mark.parametrize("path", PUBLIC_NAMES)
def test_a_module_has_exactly_its_public_names(path):
    module = importlib.import_module(path)
    assert set(module.__all__) == PUBLIC_NAMES[path]
    assert [name for name in PUBLIC_NAMES[path] if not hasattr(module, name)] == []


def test_a_gateway_has_exactly_its_public_members():
    """A new member could collide with a name in a user's subclass. Instance attributes count too."""
    subclass = type("Subclass", (Gateway,), dict.fromkeys(GATEWAY_MUST_FILL_IN))
    gateway = subclass(MagicMock(**{"_runtime.registry.is_used": False}))
    assert {name for name in dir(gateway) if not name.startswith("_")} == GATEWAY_MEMBERS


def test_a_gateway_subclass_needs_to_implement_no_more_than_before():
    """A new abstract method would keep every existing subclass from starting."""
    assert Gateway.__abstractmethods__ == GATEWAY_MUST_FILL_IN
