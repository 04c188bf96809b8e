"""Rigs for tests, demos and benchmarks: clusters of processes, helpers to wait, and gateways in network namespaces.

This file imports nothing, because `raftstore.local` uses some of the rigs and must not load those for WireGuard.
"""
