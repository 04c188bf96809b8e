"""What raftstore needs of the operating system: clock, disk, file descriptors, programs, and what people type."""
