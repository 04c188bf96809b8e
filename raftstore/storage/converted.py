"""What a running node needs to know if `raftstore upgrade` converted its data from data format 1.

**Its audit trail begins with files of data format 1,** which any other node refuses. A node that has lost its data
directory may still have those files. So the cluster id, which every node knows and which never changes, marks the
cluster as converted. A cluster inherits the mark if it is restored from a converted one.

**A sticky node accepts caller-chosen session ids.** The file `converted` in its data directory holds the weights of the
last mapping from data format 1, which assigns each id to one node. Such an id never has two owners:

- A node was converted only if it had settled that mapping. All other nodes had then adopted the same one, and no other
  log held a session that the mapping assigns to this node.
- No node can have settled a later mapping, because this one would have had to adopt it first.
- The weights in the file never change, regardless of later edits to `cluster.conf`. A newly added node has no such
  file, and neither does one whose disk was wiped or restored. Such nodes never create a caller-chosen id.
- A caller may not choose an id in the format that nodes generate today, so no node generates an id that a caller has
  chosen.

A chosen id therefore enters the log of only one data directory, where the ownership machine treats it like any other
id.
"""

import json
from collections.abc import Mapping
from contextlib import closing
from typing import NamedTuple
from zlib import crc32

from raftstore.errors import CorruptionError
from raftstore.protocol.formats import other_format
from raftstore.routing import MINTED_CHARS, Placement, is_minted
from raftstore.system.disk import Disk, replace_file

FILE_NAME = "converted"
FORMAT_VERSION = 1
FILE_BYTES_MAX = 65_536
# The last 48 bits of a converted cluster's id. The other 80 stay random, as do all bits of any other cluster id.
ID_ENDING = "00000000f001"


def is_converted(cluster_id: str) -> bool:
    """Return whether the cluster with this id descends from one of data format 1."""
    return cluster_id.endswith(ID_ENDING)


def as_converted(cluster_id: str) -> str:
    """Return the id that a converted cluster gets instead of this random one."""
    return cluster_id[: -len(ID_ENDING)] + ID_ENDING


class LegacyMapping:
    """Maps each session id to the node that the last mapping of data format 1 assigned it to."""

    def __init__(self, weights: Mapping[str, int]) -> None:
        self.node_ids = frozenset(weights)
        # Unlike today, an id that named a node of weight 0 went to another node.
        self._placement = Placement({node_id: weight for node_id, weight in weights.items() if weight})

    def node_of(self, session_id: str) -> str | None:
        """Return the node, or None for an id in the format that nodes generate today."""
        if len(session_id) == MINTED_CHARS and is_minted(session_id):
            return None
        return self._placement.preferred_node(session_id)


class Conversion(NamedTuple):
    """The contents of the file `converted` in a data directory."""

    store_id: int  # of the directory that the conversion created; the file is ignored in any other
    log_end: str  # where the old log ended, in the format of --log-end
    founder: str  # the node whose log became the state of the cluster
    weights: dict[str, int]  # of the last mapping of a sticky node, or empty


def write_conversion(disk: Disk, directory: str, conversion: Conversion) -> None:
    """Write the file. It is durable on return."""
    text = json.dumps({"format_version": FORMAT_VERSION, **conversion._asdict()}).encode() + b"\n"
    replace_file(disk, f"{directory}/{FILE_NAME}", b"%08x\n" % crc32(text) + text)


def read_conversion(disk: Disk, directory: str) -> Conversion | None:
    """Read the file, or return None if there is none. Raises CorruptionError or FormatError."""
    path = f"{directory}/{FILE_NAME}"
    if not disk.exists(path):
        return None
    with closing(disk.open(path, read_only=True)) as file:
        checksum, _, text = file.pread(FILE_BYTES_MAX, 0).partition(b"\n")
    if checksum != b"%08x" % crc32(text) or not text:
        remedy = "move it away; a sticky node then keeps its sessions, but no longer accepts caller-chosen ids"
        raise CorruptionError(f"{path}: offset 0: the file is damaged; {remedy}")
    fields = json.loads(text)
    version = fields.pop("format_version")
    if version != FORMAT_VERSION:
        raise other_format(path, "the file", version, FORMAT_VERSION)
    return Conversion(**fields)
