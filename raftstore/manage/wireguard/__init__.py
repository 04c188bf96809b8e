"""Adds, lists, moves and removes WireGuard clients, and moves a plain server in or out."""
