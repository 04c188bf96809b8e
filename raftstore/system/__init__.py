"""Operating system support: clock, disk, file descriptors, subprocesses, and parsing of user input.

Each file can be read alone. `clock.py` and `disk.py` have the interfaces that the simulator replaces, and `platform.py`
has everything that differs between systems.
"""
