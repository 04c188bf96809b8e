"""The systems that the benchmark compares, by name, in the order in which they take turns."""

from __future__ import annotations

from jepsen_like.bench.peers.base import Peer
from jepsen_like.bench.peers.etcd import Etcd
from jepsen_like.bench.peers.raftstore import RaftstoreEmbedded, RaftstoreHost, RaftstoreHttp, RaftstoreWorker
from jepsen_like.bench.peers.redis import RedisPeer
from jepsen_like.bench.peers.stock import StockPeer

SAME_LOOP = "the same with the node on the callers' event loop instead of a thread of its own"
SAVES = "the same, but a transition is the `save` of 100 bytes, which is one commit"
PEERS: dict[str, Peer] = {
    peer.name: peer
    for peer in (
        RaftstoreHost(),
        RaftstoreHost("raftstore-host-save", SAVES, saves=True),
        RaftstoreWorker(),
        RaftstoreWorker("raftstore-worker-save", SAVES, saves=True),
        Etcd("etcd-wire", "Raft; every sync on, no TLS; prebuilt gRPC messages; a transition is one Txn", "etcd_wire"),
        RaftstoreEmbedded(),
        RaftstoreEmbedded("raftstore-same-loop", SAME_LOOP, own_thread=False),
        RaftstoreHttp(),
        Etcd("etcd-aetcd", "Raft; every sync on, no TLS; through its asyncio client aetcd", "etcd_aetcd"),
        RedisPeer(),
        StockPeer(),
    )
}
USUAL = tuple(name for name in PEERS if name != "raftstore-same-loop")
