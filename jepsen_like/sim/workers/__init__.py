"""The servers of `hosts/` in worker processes.

`program` is the server, behind a `socket`. `clients` starts the workers, and `watch` checks that a fault in one worker
does not affect the others. In the runs of `overload`, work takes time.
"""
