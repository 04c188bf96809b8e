"""The clients of gateways and hooks, the modes, and their checks.

- `clients`, `crowd` and `visitors` are the callers. `gates`, `causes`, `attaches` and `service` check availability.
- In the `floating` and `balanced` modes, `cloud` or `balancer` routes the packets of `tunnels` to one gateway. `modes`,
  `mode_floating` and `mode_balanced` check the rules.
- `meter` measures client traffic. `evidence` and `choices` check what gateways conclude from it.
"""
