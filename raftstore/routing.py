"""Determines which node a session id names, and where a new session should preferably start.

Routers, load balancers and clients use this to ask the right node on the first try. It computes everything from the
nodes and weights in `cluster.conf`, so everyone with that file gets the same result without asking a node.

None of this decides who owns a session. If a router is wrong, the node that it asks refuses and names the right one.

**An id can name its node.** Then a router needs no table of sessions.

    m1  NNNNNNNN  XXXXXXXXXXXXXXXXXXXXXXXX        34 characters, the last 32 of them hexadecimal digits
        node tag  nonce

The node tag is the first 32 bits of SHA-256("node" NUL node_id). It does not depend on the other nodes, so an id keeps
its meaning when nodes are added or removed. The nonce has 96 random bits. So a node never generates the same id twice,
even if it has lost its disk. In the sticky strategy this is why an ended or lost session can never be recreated. An id
of an earlier release has 16 further hexadecimal digits, and still names its node.

**For any other id there is advice**, which follows the weights of the nodes. Every node gets a score for the session,
and the best score wins (weighted rendezvous hashing). The score of a node depends on the session, the node and the
weight of that node only. So when one node is added, removed or reweighted, the advice changes to that node or
away from it, and never between two others.

    s        the first 8 bytes of SHA-256(session_id), as a big-endian unsigned integer
    seed     the same of ("node" NUL node_id)
    a        (s XOR seed) * 0xff51afd7ed558ccd              mod 2^64
    h        (a XOR (a >> 33)) * 0xc4ceb9fe1a85ec53         mod 2^64
    L(h)     -log2((2h + 1) / 2^65) in units of 2^-32, from a table (see `cost`)

The advised node has the least L(h) / weight. If two are equal, the one with the larger h wins, and then the one with
the smaller id. With equal weights this is simply the node with the largest h. A node of weight 0 is never advised.

All of this uses integers, because floating-point results may differ between languages. `docs/reference/formats.md` has
the formula for people who implement it in another language, with test vectors.
"""

import re
from collections import abc
from collections.abc import Callable, Iterator
from hashlib import sha256
from struct import Struct

from raftstore.config.nodes import node_tag
from raftstore.errors import InvalidArgument
from raftstore.protocol.plain import checked_type, plain

# -- ids that name their node ----------------------------------------------------------------------------------------

VERSION = "m1"
NONCE_BYTES = 12
PREFIX_CHARS = 10
MINTED_CHARS = PREFIX_CHARS + 2 * NONCE_BYTES
CHECK_CHARS = 16  # what ids of an earlier release have in addition

_REST = f"[0-9a-f]{{{MINTED_CHARS - PREFIX_CHARS}}}([0-9a-f]{{{CHECK_CHARS}}})?"  # what follows the prefix
_FORM = re.compile(f"{VERSION}[0-9a-f]{{{PREFIX_CHARS - len(VERSION)}}}{_REST}", re.ASCII)


def minted_prefix(node_id: str) -> str:
    """Return the 10 characters with which every id made for this node begins."""
    return VERSION + node_tag(checked_type("node_id", node_id, str))


def mint(node_id: str, entropy: Callable[[int], bytes]) -> str:
    """Return a new session id that names this node. `entropy(n)` returns n random bytes, as `os.urandom` does."""
    return minted_prefix(node_id) + entropy(NONCE_BYTES).hex()


def is_minted(session_id: str) -> bool:
    """Return whether the id has this form. Anyone can write such an id, so this does not prove that a node made it."""
    return _FORM.fullmatch(checked_type("session_id", session_id, str)) is not None


# -- where a new session should start ----------------------------------------------------------------------------------

FORMULA = "raftstore-rendezvous-1"

LOG_BITS = 32  # a logarithm has this many fractional bits
_STEP_BITS = 8  # the table divides the numbers from 1 to 2 into 2^8 steps
_WORK_BITS = 128  # fractional bits while the table is built, so that rounding never reaches the 32 that count

_MASK = 2**64 - 1
_MIX_1 = 0xFF51AFD7ED558CCD
_MIX_2 = 0xC4CEB9FE1A85EC53
_first_u64 = Struct(">Q").unpack_from  # the first 8 bytes of a digest, as a number


def _log_table() -> tuple[int, ...]:
    """Return floor(2^32 * log2(1 + k / 256)) for k = 0 to 256.

    Squaring a number doubles its logarithm. So each squaring gives the next bit of the logarithm, which is 1 if the
    square is 2 or more.
    """
    table = []
    for k in range(2**_STEP_BITS):
        x = (2**_STEP_BITS + k) << (_WORK_BITS - _STEP_BITS)
        log = 0
        for _ in range(LOG_BITS):
            x = x * x >> _WORK_BITS
            bit = x >> (_WORK_BITS + 1)
            x >>= bit
            log = log << 1 | bit
        table.append(log)
    return (*table, 2**LOG_BITS)


LOG_TABLE = _log_table()


def cost(h: int) -> int:
    """Return L(h), which is -log2((2h + 1) / 2^65) in units of 2^-32. A larger h never costs more.

    Let n = 2h + 1, and let e be the position of its highest bit. The logarithm of n is then e plus the logarithm of a
    number from 1 to 2, whose 64 fractional bits are f. The first 8 bits of f are k, which chooses an entry of
    LOG_TABLE. The next 32 bits are r, with which the result is interpolated between this entry and the next.

    The interpolation always stays below the next entry, so the result is never 0. Otherwise a weight would make no
    difference to the best h.
    """
    n = 2 * h + 1
    e = n.bit_length() - 1
    f = (n << (64 - e)) - 2**64
    k = f >> 56
    r = f >> 24 & 0xFFFFFFFF
    low = LOG_TABLE[k]
    return ((65 - e) << LOG_BITS) - low - ((LOG_TABLE[k + 1] - low) * r >> LOG_BITS)


class Placement:
    """Holds the nodes and their weights, and answers for any session id. It is immutable and thread-safe."""

    def __init__(self, weights: abc.Mapping[str, int]) -> None:
        weights = {checked_type("weights", node_id, str): plain(weight) for node_id, weight in weights.items()}
        self.weights = dict(sorted(weights.items()))
        self._named = {minted_prefix(node_id): node_id for node_id in weights}
        self._seeds = [(_seed(node_id), weight, node_id) for node_id, weight in self.weights.items() if weight]

    def named_node(self, session_id: str) -> str | None:
        """Return the node for which the id was made, or None if the id names no node of this cluster."""
        session_id = plain(session_id)
        return self._named.get(session_id[:PREFIX_CHARS]) if is_minted(session_id) else None

    def preferred_node(self, session_id: str) -> str | None:
        """Return the node that the id names, or else the one that the formula advises. None if all weights are 0."""
        session_id = plain(session_id)
        return self.named_node(session_id) or self._advised_node(session_id)

    def _advised_node(self, session_id: str) -> str | None:
        (s,) = _first_u64(sha256(session_id.encode("ascii")).digest())
        best: str | None = None
        best_cost = best_h = best_weight = 0
        for seed, weight, node_id in self._seeds:  # sorted by node id, so the smallest wins if all else is equal
            a = (s ^ seed) * _MIX_1 & _MASK
            h = (a ^ a >> 33) * _MIX_2 & _MASK
            node_cost = cost(h)
            if best is not None:
                # Compares node_cost / weight with best_cost / best_weight. Products are exact, and quotients are not.
                ours = node_cost * best_weight
                theirs = best_cost * weight
                if ours > theirs or (ours == theirs and h <= best_h):
                    continue
            best = node_id
            best_cost = node_cost
            best_h = h
            best_weight = weight
        return best


def _seed(node_id: str) -> int:
    (seed,) = _first_u64(sha256(b"node\0" + node_id.encode("ascii")).digest())
    return int(seed)


# -- files for load balancers ------------------------------------------------------------------------------------------

# A load balancer cannot compute hashes, but it can compare the beginning of a session id with a list. The files for
# nginx and HAProxy are such lists, with one regular expression for each node. The expression describes a whole id, so
# that it matches exactly the ids for which `Placement.named_node` returns that node. The load balancer may send all
# other requests to any node, because each node names the right one. `docs/embed/routing.md` shows how to use these
# files.

TITLE = "# raftstore: minted session ids, and the node that each names\n"
_NAME = re.compile(r"[A-Za-z0-9._-]+")  # in both programs these characters mean themselves and need no quotes


def _patterns(placement: Placement) -> Iterator[tuple[str, str]]:
    """Yield a regular expression for the ids of each node, and the node.

    Raises InvalidArgument if a node id contains characters that would mean something else in the file.
    """
    for node_id in placement.weights:
        if not _NAME.fullmatch(node_id):
            problem = f"{node_id!r} cannot be in a map, because only letters, digits and . _ - are allowed there"
            raise InvalidArgument("node_id", problem)
        yield f"^{minted_prefix(node_id)}{_REST}$", node_id


def _nginx(placement: Placement) -> str:
    # nginx needs quotes around a regular expression that contains braces.
    lines = "".join(f'    "~{pattern}" {node_id};\n' for pattern, node_id in _patterns(placement))
    return f'{TITLE}map $raftstore_session $raftstore_node {{\n    default "";\n{lines}}}\n'


def _haproxy(placement: Placement) -> str:
    return TITLE + "".join(f"{pattern} {node_id}\n" for pattern, node_id in _patterns(placement))


FORMS = {"nginx": _nginx, "haproxy": _haproxy}  # Each returns the text of the file.
