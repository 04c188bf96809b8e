"""The systems that the benchmark compares, by name, in the order in which they take turns."""

from jepsen_like.bench.peers.base import Peer
from jepsen_like.bench.peers.etcd import Etcd
from jepsen_like.bench.peers.raftstore import RaftstoreEmbedded, RaftstoreHost, RaftstoreHttp, RaftstoreWorker
from jepsen_like.bench.peers.redis import RedisPeer
from jepsen_like.bench.peers.stock import StockPeer
from jepsen_like.bench.plan import KINDS, OF_CLIENTS, ROAM

SAME_LOOP = "the same with the node on the callers' event loop instead of a thread of its own"
SAVES = "the same, but a transition is the `save` of 100 bytes, which is one commit"
WIRE = "Raft; every sync on, no TLS; prebuilt gRPC messages; a transition is one Txn"
AETCD = "Raft; every sync on, no TLS; through its asyncio client aetcd"
LEASED = "through aetcd, with a lease for each server; a roam does not stop the previous owner"
ASKING = "the same, but a roam asks the previous owner through a watched key, and that commits the change"
REMOTE_KINDS = KINDS.keys() - {"owns"}
PEERS: dict[str, Peer] = {
    peer.name: peer
    for peer in (
        RaftstoreHost(),
        RaftstoreHost("raftstore-host-save", SAVES, saves=True),
        RaftstoreWorker(),
        RaftstoreWorker("raftstore-worker-save", SAVES, saves=True),
        Etcd("etcd-lease", LEASED, "etcd_lease", ("transition", *OF_CLIENTS)),
        Etcd("etcd-asking", ASKING, "etcd_asking", (ROAM,)),
        Etcd("etcd-wire", WIRE, "etcd_wire", REMOTE_KINDS, needs_aetcd=False),
        RaftstoreEmbedded(),
        RaftstoreEmbedded("raftstore-same-loop", SAME_LOOP, own_thread=False),
        RaftstoreHttp(),
        Etcd("etcd-aetcd", AETCD, "etcd_aetcd", REMOTE_KINDS - set(OF_CLIENTS)),
        RedisPeer(),
        StockPeer(),
    )
}
USUAL = tuple(name for name in PEERS if name != "raftstore-same-loop")
