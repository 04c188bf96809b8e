"""Checks whether a host answers, and lists its network configuration."""

import socket

from jepsen_like.tunnel.user import received

NEAR = ("203.0.113.201", "fd01::201")


def is_answered(client: socket.socket, server: socket.socket):
    client.sendto(b"?", server.getsockname())
    for said, sender in received(server):
        server.sendto(said, sender)
    return bool(received(client))


STATE = """
    ip -oneline link show wg0 | sed 's/ state [A-Z]*//'; ip -brief address show lo; ip maddress | grep 03:bf
    ip route show table all | grep -v 'fe80\\|ff00\\|^anycast' | sort; ip rule | sort; ip -6 rule | sort
    ip neigh show proxy | sort; wg show wg0 public-key; wg show wg0 listen-port
    wg show wg0 allowed-ips | awk '{ print $1; for (i = 2; i <= NF; i++) print $1, $i }' | sort
    cd /proc/sys/net; grep . ipv[46]/conf/*/forwarding ipv4/conf/*/arp_* ipv6/conf/*/proxy_ndp
    grep . ipv[46]/neigh/*/proxy_delay
"""
