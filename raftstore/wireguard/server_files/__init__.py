"""Reads and writes the files of plain WireGuard servers: wg-quick's, systemd-networkd's and wg-easy's.

`reading.py` is the way in, and `writing.py` the way out. Nothing here runs a line of a file, opens a file that it
names, or looks a host name up. `of_client.py` reads the file of a client with the same parts.
"""
