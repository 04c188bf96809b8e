"""`snapshot save` of this checkout backs up a cluster of the next release, which is a copy with planted changes."""

import json

import pytest

from raftstore.members import LEVEL_MAX
from raftstore.protocol.formats import SNAPSHOT_FORMATS
from tests.released.cluster import Cluster
from tests.released.trees import PRESENT, plant

BACKUP = "saved.snap"
NEXT_FORMAT = max(SNAPSHOT_FORMATS) + 1
NEXT_LEVEL = {
    f"LEVEL_MAX: Final = {LEVEL_MAX}": f"LEVEL_MAX: Final = {LEVEL_MAX + 1}",
    '"release": __version__,': '"release": __version__, "novelty": [1],',  # in the status
    "shown = {**cluster_map._asdict(),": 'shown = {"novelty": [1], **cluster_map._asdict(),',
    "_TOP_KEYS = (*PLAIN_TOP_KEYS,": '_TOP_KEYS = ("novelty", *PLAIN_TOP_KEYS,',
}
NEW_FORMAT = {
    "SNAPSHOT_FORMATS = (": f"SNAPSHOT_FORMATS = ({NEXT_FORMAT}, ",
    "(HEADER, FORMAT_NAME, self.data_format,": f"(HEADER, FORMAT_NAME, {NEXT_FORMAT},",
}
NEW_FIELD = {
    "state_sum(self), self.origin))": 'state_sum(self), self.origin, "novelty"))',
    "kind == TRAILER and len(value) == 5": "kind == TRAILER and len(value) == 6",
}


@pytest.mark.parametrize("changes", [{}, NEW_FORMAT, NEW_FIELD], ids=["level", "format", "field"])
def test_the_backup_job_keeps_working(changes, tmp_path):
    later = plant(NEXT_LEVEL | changes, tmp_path)
    with Cluster(later) as cluster:
        cluster.config.write_text(f"{cluster.config.read_text()}\n[novelty]\nkey = 1\n")
        cluster.begin(later)
        cluster.run(later, "session", "create", "alice")
        assert cluster.api["vpn-1"].must("GET", "/v1/map")["map"]["level"] == LEVEL_MAX + 1

        saved = PRESENT.raftstore("snapshot", "save", BACKUP, cwd=cluster.directory)
        assert saved.returncode == 0, saved.stderr
        assert "novelty: ignoring" in saved.stderr and "were not checked" in saved.stderr
        inspected = json.loads(cluster.run(later, "snapshot", "inspect", BACKUP, "-o", "json"))
        assert inspected["whole"] and sum(inspected["sessions"].values()) == 1
        assert PRESENT.raftstore("snapshot", "inspect", BACKUP, cwd=cluster.directory).returncode == 1
