"""A whole cluster in one process, on virtual time. A single seed determines everything that happens.

The nodes run unmodified production code. Only the event loop, threads, disk, sockets and audit files are replaced. The
modules build on each other in this order:

- `virtual_time`, `disk`, `audit`, `network` and `links` simulate the machine.
- `watch` checks at every instant that no session has two owners, and `news` that programs are notified of each change.
  `checks` names all checks that watch a running cluster.
- `process` runs nodes on machines. `plan` generates a run from its seed, and `plan_extras` extends some runs.
- `world` holds the machines, the network and the history of one run.
- `losses` records when a session with the policy "terminate" loses its owner.
- `load` and `rivals` are the callers. `faults` injects faults. `ending` heals them all and runs the final checks.
- `arrivals` simulates clients whose `attach` calls race, and `attach_calls` records those calls.
- `programs` runs the manual's `recipe` on every node.
- `host_program` is a server built on `SessionHost`, `host_clients` are its callers, and `host_steps` records its
  operations. `value_traffic` adds steady saves. `race_traffic` adds reconnects that race, and `race_steps` records
  them. `end_traffic` adds calls of `end`, and `end_calls` records which life each has found.
- `worker_program` is the same server in a worker process, behind a `worker_socket`. `worker_clients` starts the
  workers, and `worker_watch` checks that a fault in one worker does not affect the others.
- `operators` change the shared table, and `promises` simulates data paths in other processes. `certificates` checks the
  revocations in the cluster map.
- With gateways, `kernel` and `hooks` are the data path, `plan_gateways` picks the kind of run, and `clients`, `crowd`
  and `visitors` are the callers. `gates`, `causes` and `attaches` check availability.
- In the `floating` and `balanced` modes, `cloud` or `balancer` routes the packets of `tunnels` to one gateway. `modes`,
  `mode_floating` and `mode_balanced` check the rules. `meter` measures client traffic, and `choices` checks the moves
  that are based on it.
- `mutants` plants known defects to show that the checks find them. `findings` stores a seed of one of the `scenes` for
  each defect that has no schedule, and `replay` runs them.
- `run` executes a plan and checks the result. `schedules` has scripted runs for defects that random seeds miss.
"""
