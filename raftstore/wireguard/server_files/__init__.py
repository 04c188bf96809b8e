"""Reads and writes the configuration files of plain WireGuard servers: wg-quick, systemd-networkd and wg-easy.

`reading.py` is the entry point for imports, and `writing.py` for exports. Nothing here executes a line of a file, opens
a file that it refers to, or resolves a host name. `of_client.py` reuses the same parts to read a client file.
"""
