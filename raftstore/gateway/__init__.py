"""Gateways: whose packets pass, when, and why nowhere else."""

from raftstore.gateway.lifecycle import NOWHERE, take_up
from raftstore.gateway.reconciler import ASLEEP, Gateway

__all__ = ["ASLEEP", "NOWHERE", "Gateway", "take_up"]
