"""What raftstore needs of the operating system: clock, disk, file descriptors and programs."""
