"""What raftstore needs of the operating system: clock, disk, file descriptors, programs, and what people type.

Each file can be read alone. `clock.py` and `disk.py` have the interfaces that the simulator replaces, and `platform.py`
has all that differs between systems.
"""
