"""The scenes of `raftstore demo`: real nodes, real faults, and whether each promise was kept."""
