"""Gateways that carry the packets of real WireGuard clients, in network namespaces of one machine.

`--mode` and `--network` choose how packets reach a gateway, and the return path:

- `shared` and `lan`: All gateways receive the packets. The return path is proxy ARP.
- `floating` and `routed`: `examples/announce-route` changes a route, and the clients' ranges move along. Only that
  gateway may send from the virtual IP.
- `floating` and `lan`: The router follows gratuitous ARP or NDP. The return path is proxy ARP.
- `balanced` and `routed`: ECMP chooses among the gateways that pass two health checks in a row. The return path is ECMP
  to any gateway, and then VXLAN.
- `balanced` and `translating`: The same, but only replies to a client's flow are translated back.
"""
