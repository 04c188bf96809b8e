"""The audit files of a cluster, as bytes and as `raftstore audit verify` sees them."""

import gzip
import json
import re
from contextlib import suppress

HEADS = "heads"  # the file with the signed chain heads
END_OF_BATCH = re.compile(rb'"[0-9a-f]{64}"\]\n')  # The last line of each batch ends with the chain head.


def read_all(cluster):
    """Return the complete batches of each audit file, archived or not. A node may truncate a torn tail."""
    contents = {}
    for path in [*cluster.directory.glob("data/*/audit/audit-*"), *cluster.directory.glob("archive/*/audit-*")]:
        content = _content_of(path)
        end = max((match.end() for match in END_OF_BATCH.finditer(content)), default=0)
        contents[str(path.relative_to(cluster.directory)).removesuffix(".gz")] = content[:end]
    return contents


def _content_of(path):
    """A running node may compress the file at any moment."""
    if path.suffix != ".gz":
        with suppress(FileNotFoundError):
            return path.read_bytes()
        path = path.with_name(f"{path.name}.gz")
    return gzip.decompress(path.read_bytes())


def check_kept(cluster, before):
    """Check that each of these files still exists. It may have grown, or been compressed."""
    now = read_all(cluster)
    for name, content in before.items():
        assert name in now, f"{name} is gone"
        assert now[name].startswith(content), f"{name} was cut or rewritten"


def verify(cluster, tree):
    """Verify all trails with the tree, against the signed heads if there are any. Return the first event of each."""
    against = ["--against", HEADS] if (cluster.directory / HEADS).exists() else []
    report = json.loads(cluster.run(tree, "audit", "verify", *against, "-o", "json"))
    first_events = {trail["node"]: trail["first"] for trail in report["trails"]}
    assert set(first_events) == set(cluster.ids)
    return first_events
