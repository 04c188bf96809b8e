"""Rigs for tests, demos and benchmarks: hosts in network namespaces, their WireGuard devices, and whole sites."""
