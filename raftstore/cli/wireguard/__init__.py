"""`raftstore wireguard` and its subcommands. `commands.py` has the group, and adds those of the other files."""
