"""What `raftstore status` concludes."""
