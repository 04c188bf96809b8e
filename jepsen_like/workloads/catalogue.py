"""All workloads by name."""

from dataclasses import replace

from jepsen_like.workloads.base import Workload

# All nodes run every kind of operation on a few sessions. Creations and reattachments race, and failovers come too
# early.
OWNERSHIP = Workload(
    "ownership",
    here={"reattach": 6, "detach": 1.5, "renew": 1, "migrate": 0.4, "terminate": 0.1, "get": 2, "failover": 0.3},
    elsewhere={
        "get": 3,
        "reattach": 3,
        "failover": 3,
        "create": 0.5,
        "terminate": 0.1,
        "detach": 0.3,
        "get-local": 0.5,
    },
    frozen_here={"resume": 4, "get": 1, "reattach": 1},
    unknown={"create": 4, "get": 1},
    at_home_share=0.6,
)

# Sessions migrate to every node, the quickest caller resumes them, and others reattach in between.
TRANSFER = Workload(
    "transfer",
    here={"migrate": 6, "reattach": 3, "get": 1, "renew": 0.3},
    elsewhere={"get": 3, "resume": 2, "migrate": 0.5, "failover": 1, "reattach": 0.5},
    frozen_here={"resume": 6, "reattach": 1, "get": 1},
    at_home_share=0.7,
)

# A session serves as a versioned register. Reattaching is its compare-and-set, and every node reads it linearizably.
# There are only two sessions at a time, so that many operations contend on each. At the usual rate a session lives for
# 20 seconds, ten times as long as a lease, so faults outlast the lease of its owner, and other nodes take it over.
REGISTER = Workload(
    "register",
    here={"reattach": 5, "get": 3},
    elsewhere={"get": 6, "reattach": 1, "failover": 1},
    sessions=2,
    ops_per_session=2_000,
)

# Owners are killed, paused and cut off. Others try to take their sessions over, sometimes before the lease has ended.
LEASE = Workload(
    "lease",
    here={"reattach": 5, "renew": 1, "detach": 0.3, "get": 0.5},
    elsewhere={"failover": 8, "get": 1},
    at_home_share=0.4,
    sessions=10,
    probes_every_s=0.02,
)

# Gateways answer the packets of a session only while they own it, and a client polls all of them continuously. The
# client is the resource that checks fencing tokens. Ownership moves as in the workload `lease`.
DATAPLANE = replace(LEASE, name="dataplane", sessions=6, probes_every_s=0.0, packets_per_s=20.0)

WORKLOADS = {workload.name: workload for workload in (OWNERSHIP, TRANSFER, REGISTER, LEASE, DATAPLANE)}
