"""The nodes of one run, and the checks that watch every run.

- `process` runs nodes on machines, and `clone` runs a copy of one. `offers` watches what it releases for other nodes.
- `world` holds the machines, the network and the history.
- `watch` checks at every instant that no session has two owners, `news` that programs are notified of each change, and
  `pace` that cluster time never runs fast.
- `maps` tracks the cluster maps, and `certificates` checks the revocations in them.
- `losses` records when a session with the policy "terminate" loses its owner.
"""
