"""The last release's command line and `Client` get the same results from new nodes as from the release's own."""

from tests.released.answers import COMMANDS
from tests.released.cluster import Cluster
from tests.released.trees import PRESENT

READ_FILES = ("audit verify", "audit owner", "wal verify", "wal dump", "snapshot inspect")  # They contact no node.


def endings(released, nodes):
    """Return the result of each call and command of the release against nodes of the tree `nodes`."""
    lines = [line for line in COMMANDS if not line.startswith(READ_FILES)]
    with Cluster(released) as cluster:
        cluster.write_gateways_conf()
        cluster.begin(nodes)
        cluster.make_leader("vpn-1")
        found = released.ask("client_calls.py", cwd=cluster.directory)
        for line, ending in zip(lines, cluster.type(released, lines), strict=True):
            print(f"with nodes of {nodes.name}, `raftstore {line}` ends with {ending.status} {ending.stderr}")
            found[f"raftstore {line}"] = ending.status
        cluster.run(nodes, "snapshot", "inspect", "saved.snap")
    return found


def test_released_callers_work_with_new_nodes(last_release):
    before = endings(last_release, nodes=last_release)
    assert before["raftstore status"] == before["raftstore drain --node vpn-3"] == 0
    assert endings(last_release, nodes=PRESENT) == before
