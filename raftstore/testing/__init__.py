"""Fixtures for tests, demos and benchmarks: process clusters, polling helpers, and gateways in network namespaces.

This file imports nothing, because `raftstore.local` uses some of these and must not load the WireGuard ones.
"""
