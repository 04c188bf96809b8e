"""Defines the first message on a connection, the hello, and decides whether to accept it.

The node that opens a connection sends a hello, and the other one responds with its own. Each side compares the hello
that it received with the peer's certificate and with the newest cluster map that it has applied. The function `judge`
makes this decision. Two nodes therefore talk to each other only if they are who they say they are, and belong to the
same cluster, by both name and id.

A node need not know of its peer. If a node was down while all others were replaced, its map names none of them, and
they must still be able to reach it.

A node that refuses the other one sends the reason before it closes the connection, so the logs of both nodes say what
is wrong, and an operator may read either.

Once a restored cluster has had a leader, its nodes refuse those of the previous cluster as REPLACED, which makes them
stop.

Both nodes may open a connection to each other at the same moment. The function `replaces` decides which one stays.
"""

import re
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, NamedTuple

import msgpack

from raftstore.config import CLUSTER_NAME, NODE_ID
from raftstore.members import HOLD_VARIABLE, LEVEL_HELD_MIN, LEVEL_MAX, LEVEL_MIN, Hello, KnownMap
from raftstore.members.lineage import is_successor
from raftstore.members.rivals import Evidence
from raftstore.protocol.codec import is_u64
from raftstore.system.shell import shell_command
from raftstore.transport.tls import PeerName

PROTOCOL_VERSION = 1  # of the hello itself
REFUSAL_DETAIL_MAX = 400  # how many characters a reason may have
PROBE_GENERATION = 0  # marks a hello that only asks which process answers (duplicates.py). Real ones count from 1.
_MAGIC = "raftstore"
# The fields of a hello that are strings. All others are numbers.
_TEXTS = {"cluster": CLUSTER_NAME, "node_id": NODE_ID, "cluster_id": re.compile(r"([0-9a-f]{32})?\Z")}


class RefusalReason(StrEnum):
    """Why a hello is refused. These names stay the same, because metrics, logs and other releases use them."""

    # The other side's first message is not a hello.
    MALFORMED_HELLO = "MALFORMED_HELLO"
    # One node's release is incompatible with the others. Install a compatible one there.
    PROTOCOL_VERSION = "PROTOCOL_VERSION"
    # The other node belongs to a different cluster. Correct the address or the file that the message names.
    WRONG_CLUSTER = "WRONG_CLUSTER"
    # The other node is not the one that its address or its certificate names. Correct the address or the file that the
    # message names.
    IDENTITY_MISMATCH = "IDENTITY_MISMATCH"
    # The node has connected to itself, or to a process with its id. Correct the address or the file that the message
    # names.
    SELF_CONNECTION = "SELF_CONNECTION"
    # A process has the id of a member, but another one answers at that member's address. Find out which of the two
    # machines is the copy, and disable its service.
    DUPLICATE = "DUPLICATE"
    # The same, but the refusing node has missed a change of the cluster map, so it decides once it has caught up. If
    # this lasts, stop the machine that is the copy.
    OUTDATED_MAP = "OUTDATED_MAP"
    # Two clusters were bootstrapped under the same name, and their nodes have met. Find out which node is in the wrong
    # cluster, and start it with an empty data directory.
    OTHER_FOUNDING = "OTHER_FOUNDING"
    # The other node has the data of the cluster from which this one was restored. Start it with an empty data
    # directory.
    REPLACED = "REPLACED"
    # One node does not support the protocol level that the cluster needs. Install a newer release there, and start it
    # without RAFTSTORE_LEVEL_MAX.
    PROTOCOL_LEVEL = "PROTOCOL_LEVEL"
    # The other node was removed from the cluster. Add it again with `raftstore member add`, or stop it.
    REMOVED = "REMOVED"
    # The certificate of the other node is revoked. If that node is yours, give it the new certificate. Otherwise
    # someone is using a stolen key.
    REVOKED = "REVOKED"
    # The other node was never added to the cluster, and keeps trying. Add it with `raftstore member add`, or stop it.
    NOT_A_MEMBER = "NOT_A_MEMBER"
    # The other node gave a reason that this release does not know.
    OTHER = "OTHER"


class Refusal(NamedTuple):
    """Why a node refuses another one. `detail` tells an operator what differs between the two and what to do."""

    reason: RefusalReason
    detail: str
    # With REMOVED, the version of the cluster map that does not name the other node. With DUPLICATE, an `Evidence`.
    number: int = 0


class Answer(NamedTuple):
    """Where a process has answered a probe, and what it has said."""

    address: str
    hello: Hello


Answers = Mapping[int, Answer]  # by incarnation


@dataclass(frozen=True, slots=True)
class LocalIdentity:
    """What this process says about itself to its peers.

    `incarnation` is a random number that each process chooses, and `store_id` is that of the data directory. `known` is
    called for each hello, because the cluster map changes.
    """

    cluster: str
    node_id: str
    incarnation: int
    store_id: int
    known: Callable[[], KnownMap] = KnownMap
    levels: tuple[int, int] = (LEVEL_MIN, LEVEL_MAX)

    def hello(self, generation: int) -> Hello:
        """Return the hello for a new connection. It says what the node knows at this moment."""
        known = self.known()
        process = (self.cluster, self.node_id, self.incarnation, self.store_id)
        newest = max(known.version, known.newest)
        return Hello(*process, known.cluster_id, newest, known.level, *self.levels, generation)


def dials_first(node_id: str, peer_id: str) -> bool:
    """Return whether `node_id` dials `peer_id` immediately. Of two nodes, the one with the smaller id does.

    The other one dials only after it has had no connection for a while, so they seldom dial at the same moment.
    """
    return node_id < peer_id


class Origin(NamedTuple):
    """What distinguishes a connection from the others between the same two nodes."""

    incarnation: int  # of the process at the other end
    opener: str  # the id of the node that opened it
    generation: int  # the number that the opener gave it


def replaces(new: Origin, current: Origin) -> bool:
    """Return whether a new connection to a node replaces the current one. If not, the new one must be closed.

    A new process wins, because `why_duplicate` has found no sign that the previous one is still the member. Between the
    same two processes, both nodes must prefer the same connection, in whatever order they see the two. Otherwise each
    node could keep closing the one that the other node keeps. The connection opened by the node with the smaller id
    therefore wins. Of two opened by the same node, the later one wins.
    """
    if new.incarnation != current.incarnation:
        return True
    return (new.opener, -new.generation) < (current.opener, -current.generation)


def encode_hello(hello: Hello) -> bytes:
    """Return the bytes of a hello.

    The protocol version is near the start in every version, so nodes of different releases can detect a mismatch.
    """
    packed: bytes = msgpack.packb([_MAGIC, PROTOCOL_VERSION, *hello])
    return packed


def decode_hello(payload: bytes) -> Hello | Refusal:
    """Return the hello in `payload`, or the reason why it is not a valid hello."""
    fields = _unpack(payload)
    if fields is None or len(fields) < 2 or fields[0] != _MAGIC or not is_u64(fields[1]):
        return Refusal(RefusalReason.MALFORMED_HELLO, "the first message is not a hello from a raftstore node")
    if fields[1] != PROTOCOL_VERSION:
        detail = f"one node speaks protocol version {fields[1]} and the other one {PROTOCOL_VERSION}"
        return Refusal(RefusalReason.PROTOCOL_VERSION, f"{detail} (run the same release on all nodes)")
    if len(fields) != 2 + len(Hello._fields):
        detail = f"the hello has {len(fields)} fields instead of {2 + len(Hello._fields)}"
        return Refusal(RefusalReason.MALFORMED_HELLO, detail)
    hello = Hello(*fields[2:])
    bad = _bad_field(hello)
    if bad is not None:
        return Refusal(RefusalReason.MALFORMED_HELLO, f"the hello has an invalid value in its field {bad}")
    return hello


def encode_refusal(refusal: Refusal) -> bytes:
    """Return the bytes of a refusal."""
    packed: bytes = msgpack.packb([str(refusal.reason), refusal.detail[:REFUSAL_DETAIL_MAX], int(refusal.number)])
    return packed


def decode_refusal(payload: bytes) -> Refusal:
    """Return the refusal that the other node sent.

    Its text goes to this node's log, so it is truncated, and characters that could garble a terminal are replaced.
    """
    fields = _unpack(payload)
    if fields is None or [type(field) for field in fields] != [str, str, int] or not is_u64(fields[2]):
        return Refusal(RefusalReason.OTHER, "the other node gave a reason that this node cannot read")
    name, detail = (
        "".join(char if char.isprintable() else "?" for char in field[:REFUSAL_DETAIL_MAX]) for field in fields[:2]
    )
    if name in RefusalReason.__members__:
        return Refusal(RefusalReason(name), detail, fields[2])
    return Refusal(RefusalReason.OTHER, f"{name}: {detail}")


def judge(
    hello: Hello,
    local: LocalIdentity,
    founders: Collection[str],
    *,
    certified: PeerName | None,
    dialed: str | None,
) -> Refusal | None:
    """Return why the node `local` must not talk to the sender of `hello`, or None if it may.

    `founders` are the other nodes in the `cluster.conf` of `local`. They matter only until there is a cluster map.
    `certified` is the name in the sender's certificate, and is None only if the cluster runs without TLS. `dialed` is
    the node that `local` wanted to reach, or None if it accepted the connection.
    """
    known = local.known()
    return (
        _wrong_cluster(hello, local, certified)
        or _wrong_identity(hello, certified, dialed)
        or _own_name(hello, local)
        or _other_cluster_id(hello, local, known)
        or _no_common_level(hello, local, known)
        or _not_a_member(hello, local, known, founders)
    )


def says_replaced(refusal: Refusal, local: LocalIdentity, certified: PeerName | None) -> bool:
    """Return whether a node with this cluster's name refuses `local` because its cluster has a successor.

    `certified` is the name in the sender's certificate. Without one, anyone could stop the cluster.
    """
    cluster_id = local.known().cluster_id
    names_this_cluster = bool(cluster_id) and cluster_id in refusal.detail
    return refusal.reason is RefusalReason.REPLACED and names_this_cluster and _is_authenticated(local, certified)


def why_duplicate(
    hello: Hello, source: str, known: KnownMap, answers: Answers, elsewhere: Answer | None = None
) -> Refusal | None:
    """Refuse the process that has sent `hello` from the host `source`, if only others answer at the member's address.

    `known` is the judge's own map. `elsewhere` is the claimant's answer at another known address of the member.
    raftstore/members/rivals.py explains the cases.
    """
    if not answers or hello.incarnation in answers:
        return None
    rival = next(iter(answers.values()))
    claim = (
        f"two processes have one id: one has connected as {hello.node_id} from {source}, while the other answers at "
        f"its address {rival.address}"
    )
    version = max(known.version, known.newest)
    if hello.map_version > version:
        return Refusal(RefusalReason.OUTDATED_MAP, f"{claim}, according to a cluster map that may be outdated")
    if hello.cluster_id and hello.map_version < version:
        return Refusal(RefusalReason.DUPLICATE, f"{claim}, and the first has an outdated cluster map", Evidence.STALE)
    if not hello.cluster_id and rival.hello.cluster_id and hello.store_id == rival.hello.store_id:
        return Refusal(RefusalReason.DUPLICATE, f"{claim}, and the first has an early copy of its data", Evidence.STALE)
    if elsewhere is not None:
        detail = f"{claim}, and the first at {elsewhere.address}, which cluster.conf names"
        return Refusal(RefusalReason.DUPLICATE, detail, Evidence.TWO_ADDRESSES)
    return Refusal(RefusalReason.DUPLICATE, claim, Evidence.ADDRESS)


def says_duplicate(refusal: Refusal, local: LocalIdentity, certified: PeerName | None) -> bool:
    """Return whether an authenticated node refuses `local` because another process answers at its address."""
    return refusal.reason is RefusalReason.DUPLICATE and _is_authenticated(local, certified)


def _is_authenticated(local: LocalIdentity, certified: PeerName | None) -> bool:
    return certified is not None and certified.cluster == local.cluster


def _wrong_cluster(hello: Hello, local: LocalIdentity, certified: PeerName | None) -> Refusal | None:
    for what, cluster in (("belongs to", hello.cluster), ("has a certificate for", certified and certified.cluster)):
        if cluster is not None and cluster != local.cluster:
            detail = f"{hello.node_id} {what} cluster {cluster}, but {local.node_id} belongs to cluster {local.cluster}"
            return Refusal(RefusalReason.WRONG_CLUSTER, f"{detail} (check cluster and the peer addresses)")
    return None


def _wrong_identity(hello: Hello, certified: PeerName | None, dialed: str | None) -> Refusal | None:
    if certified is not None and certified.name != hello.node_id:
        detail = f"{hello.node_id} presented the certificate of {certified.name} (check cert of {hello.node_id})"
        return Refusal(RefusalReason.IDENTITY_MISMATCH, detail)
    if dialed is not None and dialed != hello.node_id:
        detail = f"the address of {dialed} leads to {hello.node_id} (check the peer addresses)"
        return Refusal(RefusalReason.IDENTITY_MISMATCH, detail)
    return None


def _own_name(hello: Hello, local: LocalIdentity) -> Refusal | None:
    if hello.node_id != local.node_id:
        return None
    if hello.incarnation == local.incarnation:
        detail = f"{local.node_id} has connected to itself (check the peer addresses)"
        return Refusal(RefusalReason.SELF_CONNECTION, detail)
    detail = f"two processes are running as node {local.node_id} at the same time (stop one of them)"
    return Refusal(RefusalReason.SELF_CONNECTION, detail)


def _other_cluster_id(hello: Hello, local: LocalIdentity, known: KnownMap) -> Refusal | None:
    if "" in (hello.cluster_id, known.cluster_id) or hello.cluster_id == known.cluster_id:
        return None
    if known.has_led and is_successor(known.cluster_id, of=hello.cluster_id):
        detail = (
            f"{hello.node_id} has the data of cluster {hello.cluster_id}, which cluster {known.cluster_id} of "
            f"{local.node_id} has replaced"
        )
        return Refusal(RefusalReason.REPLACED, f"{detail} (start {hello.node_id} with an empty data directory)")
    detail = (
        f"{hello.node_id} belongs to a different cluster that is also named {local.cluster}: its cluster id starts "
        f"with {hello.cluster_id[:8]}, and that of {local.node_id} with {known.cluster_id[:8]}"
    )
    remedy = "find out which of the two is in the wrong cluster, and start that node with an empty data directory"
    return Refusal(RefusalReason.OTHER_FOUNDING, f"{detail} ({remedy})")


def _no_common_level(hello: Hello, local: LocalIdentity, known: KnownMap) -> Refusal | None:
    """Refuse unless both nodes support the level of the newer map, which the other node will have to adopt.

    This node may have missed that the level was raised, and then it can learn of it only over a connection. A lower
    level than `LEVEL_HELD_MIN` is about to rise, without regard to any member.
    """
    _, level = max((max(known.version, known.newest), known.level), (hello.map_version, hello.level))
    level = max(level, LEVEL_HELD_MIN)
    for node_id, low, high in ((hello.node_id, hello.level_min, hello.level_max), (local.node_id, *local.levels)):
        if not low <= level <= high:
            speaks = f"level {low}" if low == high else f"levels {low} to {high}"
            detail = f"the cluster needs protocol level {level}, but {node_id} speaks {speaks}"
            remedy = f"install a release on {node_id} that speaks level {level}, and start it without {HOLD_VARIABLE}"
            return Refusal(RefusalReason.PROTOCOL_LEVEL, f"{detail} ({remedy})")
    return None


def _not_a_member(hello: Hello, local: LocalIdentity, known: KnownMap, founders: Collection[str]) -> Refusal | None:
    """Refuse a node that is known not to belong to the cluster. If its map may be newer than ours, accept it."""
    node_id = hello.node_id
    add = shell_command("raftstore member add", node_id, "ADDRESS")
    if node_id in known.members:
        return None
    if hello.cluster_id:
        if not known.cluster_id or known.version <= hello.map_version:
            return None
        detail = f"{node_id} was removed from the cluster, and is not in version {known.version} of the cluster map"
        return Refusal(RefusalReason.REMOVED, f"{detail} (to add it again: {add})", known.version)
    if known.cluster_id:
        return Refusal(RefusalReason.NOT_A_MEMBER, f"{node_id} is not a member of the cluster (add it: {add})")
    if node_id in founders:
        return None
    detail = f"the cluster.conf of {local.node_id} has no node {node_id}"
    return Refusal(RefusalReason.NOT_A_MEMBER, f"{detail} (bootstrap the cluster with the same file on all nodes)")


def _bad_field(hello: Hello) -> str | None:
    for name, value in hello._asdict().items():
        pattern = _TEXTS.get(name)
        if not (is_u64(value) if pattern is None else type(value) is str and pattern.match(value)):
            return name
    return None if hello.store_id else "store_id"


def _unpack(payload: bytes) -> list[Any] | None:
    try:
        fields = msgpack.unpackb(payload, use_list=True, strict_map_key=True, max_ext_len=0)
    except ValueError, TypeError, RecursionError, msgpack.UnpackException:
        return None
    return fields if type(fields) is list else None
