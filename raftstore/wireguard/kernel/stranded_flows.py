"""Makes the kernel forget the flows that clients began while the gateway's NAT was missing.

Only a flow's first packet meets the NAT rules. So conntrack would keep such a flow untranslated for as long as its
client sends. A flow that has had a reply works as it is, and stays. Forgetting any other one loses nothing, because its
next packet counts as the first.
"""

import socket
import struct
from collections.abc import Collection, Iterator
from ipaddress import ip_address
from itertools import islice

from raftstore.wireguard.kernel import netlink
from raftstore.wireguard.kernel.state import Network

FLOWS_READ_MAX = 100_000  # After a firewall reload, a gateway examines this many unanswered flows. Others stay.

# Names and values from <linux/netfilter/nfnetlink_conntrack.h> and <linux/netfilter/nf_conntrack_common.h>.
_IPCTNL_MSG_CT_GET = 0x101
_IPCTNL_MSG_CT_DELETE = 0x102
_CTA_TUPLE_ORIG = 1
_CTA_STATUS = 3
_CTA_ID = 12
_CTA_ZONE = 18
_CTA_STATUS_MASK = 26
_CTA_TUPLE_IP = 1
_CTA_IP_SRC = {socket.AF_INET: 1, socket.AF_INET6: 3}
_IPS_SEEN_REPLY = 0x02
_IPS_SRC_NAT = 0x10
_NLA_F_NESTED = 0x8000

_FAMILY = struct.Struct("B3x")  # nfgenmsg
_IS_WORKING = _IPS_SEEN_REPLY | _IPS_SRC_NAT


def forget_stranded_flows(sources: Collection[Network]) -> None:
    """Delete the conntrack entries from these networks that have neither NAT nor a reply. Raises OSError."""
    netlink.delete_each(_IPCTNL_MSG_CT_DELETE, list(_stranded(sources)), netlink.NETLINK_NETFILTER)


def _stranded(sources: Collection[Network]) -> Iterator[bytes]:
    """Yield the request that deletes each. Before Linux 5.15, the kernel does not filter a dump by status."""
    request = _FAMILY.pack(socket.AF_UNSPEC) + netlink.attribute(_CTA_STATUS, bytes(4))
    request += netlink.attribute(_CTA_STATUS_MASK, _IS_WORKING.to_bytes(4))
    for message in islice(netlink.dump(_IPCTNL_MSG_CT_GET, request, netlink.NETLINK_NETFILTER), FLOWS_READ_MAX):
        [family] = _FAMILY.unpack_from(message)
        flow = netlink.read_attributes(message[_FAMILY.size :])
        if family not in _CTA_IP_SRC or int.from_bytes(flow[_CTA_STATUS]) & _IS_WORKING:
            continue
        addresses = netlink.read_attributes(netlink.read_attributes(flow[_CTA_TUPLE_ORIG])[_CTA_TUPLE_IP])
        source = ip_address(addresses[_CTA_IP_SRC[family]])
        if any(source in network for network in sources):
            original = netlink.attribute(_CTA_TUPLE_ORIG | _NLA_F_NESTED, flow[_CTA_TUPLE_ORIG])
            identity = (netlink.attribute(kind, flow[kind]) for kind in (_CTA_ZONE, _CTA_ID) if kind in flow)
            yield b"".join([_FAMILY.pack(family), original, *identity])
