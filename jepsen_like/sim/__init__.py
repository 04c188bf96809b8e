"""A whole cluster in one process, on virtual time. A single seed determines everything that happens.

The nodes run unmodified production code. Only the event loop, threads, disk, sockets and audit files are replaced. Each
line builds on those above it, and the docstring of each folder leads to its files.

    patching.py   replaces or edits a part of the code under test, and restores it
    releases.py   a hypothetical next release, for upgrades
    machine/      virtual time, disks, the network and data paths
    plans/        everything that a seed determines up front
    cluster/      nodes on those machines, and the checks that watch every run
    callers/      the load on the low-level API
    hosts/        servers built on `SessionHost`, with their clients and checks
    workers/      the same servers in worker processes
    gateways/     the clients of gateways and hooks, their modes and their checks
    faults/       what goes wrong during a run
    ending.py     heals all faults, and runs the final checks
    mutants/      planted defects, which show that the checks work
    run.py        executes a plan and checks the result
    schedules/    scripted runs, for defects that random seeds miss
    detection/    the stored run that finds each planted defect
    checks.py     names all checks that watch a running cluster
    commands.py   `jepsen_like sim` and `jepsen_like mutants`

If a checker is listed as "Not checked", more seeds, or another workload or extra, usually give it an occasion.
`failovers` needs real nodes, and the simulator sets no limit for `availability` or for the time that a refusal takes.
"""
