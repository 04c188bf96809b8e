"""A whole cluster in one process, on virtual time. One seed decides everything that happens.

The production code of the nodes runs unchanged. Only its event loop, threads, disk, sockets and audit files are
replaced. The files build on each other in this order:

- `virtual_time`, `disk`, `audit`, `network` and `links` take the place of what a real machine offers.
- `watch` checks at every instant that no session has two owners, and `news` that programs hear of each change.
- `process` runs nodes on machines. `plan` draws a run from its seed, and `plan_extras` adds to some runs.
- `world` holds the machines, the network and the history of one run.
- `losses` records when a session with the policy "terminate" loses its owner.
- `load` and `rivals` are the callers. `faults` are what goes wrong. `ending` repairs it all and looks again.
- `arrivals` are clients that race with `attach`, and `attach_calls` records their calls.
- `programs` runs the manual's `recipe` at every node.
- `host_program` is a server on `SessionHost`, `host_clients` are its callers, and `host_steps` records its operations.
- `worker_program` is such a server in a worker process, behind a `worker_socket`. `worker_clients` starts the workers,
  and `worker_watch` checks that trouble stays with its worker.
- `operators` change the shared table, and `promises` are data paths in other processes. `certificates` checks what the
  cluster map revokes.
- With gateways, `kernel` and `hooks` are the data path, `plan_gateways` draws the kind of run, and `clients`, `crowd`
  and `visitors` are the callers. `gates`, `causes` and `attaches` check availability.
- In the modes `floating` and `balanced`, `cloud` or `balancer` brings the packets of `tunnels` to one gateway. `modes`,
  `mode_floating` and `mode_balanced` check the rules. `meter` measures the clients' traffic, and `choices` checks the
  moves that follow from it.
- `mutants` plants known defects, to show that the checks find them.
- `run` carries out a plan and judges it. `schedules` are runs for the defects that random seeds do not find.
"""
