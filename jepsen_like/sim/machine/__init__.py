"""What a node's process finds around it, on virtual time.

- `virtual_time` has the event queue, the clocks and the event loops.
- `disk` builds on `memory_disk`, and holds the `audit` trail too.
- `network` carries the peer `links` and the `probes`.
- `data_path` is an embedder's state outside its process. For gateways, that is `kernel` or `hooks`.
"""
