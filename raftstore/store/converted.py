"""What a running node must know if `raftstore upgrade` has converted its data from data format 1.

Two things of that time live on in a converted cluster, and nowhere else.

**Certificates without a role** have the rights of an operator. All members must know that, also those that are added
later or lose their disks. So the cluster id says it, which every node knows and nobody can change. A cluster
inherits this if it is restored from a converted one, or if it begins with a certificate authority of that time.

**A sticky node creates sessions whose ids the caller chooses.** The file `converted` in its data directory has the
weights of the last mapping of data format 1, which sends each id to one node. Such an id never has two owners:

- A node was converted only if it had settled that mapping. Then all other nodes had adopted the very same one, and no
  other log held a session that the mapping sends to this node.
- No node can have settled a later mapping, because this one would have had to adopt it first.
- The weights in the file never change, whatever `cluster.conf` says later. A node that is added has no such file, and
  neither has one whose disk was wiped or restored. These create no chosen id at all.
- A caller may not choose an id of the form that nodes make today. So no node makes an id that a caller has chosen.

So a chosen id enters the log of one data directory only, and there the ownership machine decides as for any other id.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import closing
from typing import NamedTuple
from zlib import crc32

from raftstore.errors import CorruptionError
from raftstore.routing import MINTED_CHARS, Placement, is_minted
from raftstore.store.formats import other_format
from raftstore.system.disk import Disk, replace_file

FILE_NAME = "converted"
FORMAT_VERSION = 1
FILE_BYTES_MAX = 65_536
# The last 48 bits of the id of a converted cluster. The other 80 stay random, and so do all bits of any other id.
ID_ENDING = "00000000f001"


def is_converted(cluster_id: str) -> bool:
    """Return whether the cluster with this id descends from one of data format 1."""
    return cluster_id.endswith(ID_ENDING)


def as_converted(cluster_id: str) -> str:
    """Return the id that a converted cluster gets in the place of this random one."""
    return cluster_id[: -len(ID_ENDING)] + ID_ENDING


class LegacyMapping:
    """Sends each session id to the node to which the last mapping of data format 1 sent it."""

    def __init__(self, weights: Mapping[str, int]) -> None:
        self.node_ids = frozenset(weights)
        # Unlike today, an id that named a node of weight 0 went to another node.
        self._placement = Placement({node_id: weight for node_id, weight in weights.items() if weight})

    def node_of(self, session_id: str) -> str | None:
        """Return the node, or None for an id of the form that nodes make today."""
        if len(session_id) == MINTED_CHARS and is_minted(session_id):
            return None
        return self._placement.preferred_node(session_id)


class Conversion(NamedTuple):
    """What the file `converted` says about a data directory."""

    store_id: int  # of the directory that the conversion has made. The file counts in no other one.
    log_end: str  # where the former log ended, as the option --log-end takes it
    founder: str  # the node whose log became the state of the cluster
    weights: dict[str, int]  # of the last mapping of a sticky node, or empty


def write_conversion(disk: Disk, directory: str, conversion: Conversion) -> None:
    """Write the file. It is durable on return."""
    text = json.dumps({"format_version": FORMAT_VERSION, **conversion._asdict()}).encode() + b"\n"
    replace_file(disk, f"{directory}/{FILE_NAME}", b"%08x\n" % crc32(text) + text)


def read_conversion(disk: Disk, directory: str) -> Conversion | None:
    """Return what the file says, or None if there is none. Raises CorruptionError or FormatError."""
    path = f"{directory}/{FILE_NAME}"
    if not disk.exists(path):
        return None
    with closing(disk.open(path, read_only=True)) as file:
        checksum, _, text = file.pread(FILE_BYTES_MAX, 0).partition(b"\n")
    if checksum != b"%08x" % crc32(text) or not text:
        remedy = "move it away; a sticky node then keeps its sessions, but creates none whose id the caller chooses"
        raise CorruptionError(f"{path}: offset 0: the file is damaged; {remedy}")
    fields = json.loads(text)
    version = fields.pop("format_version")
    if version != FORMAT_VERSION:
        raise other_format(path, "the file", version, FORMAT_VERSION)
    return Conversion(**fields)
