"""What all nodes and their clients must read alike: the operations, and the names that gateways reserve."""
