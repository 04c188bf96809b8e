"""Runs `jepsen_like` workers against a cluster while a test changes it, and then checks their history."""

import asyncio

from jepsen_like import history
from jepsen_like.checkers.compose import check_all
from jepsen_like.cluster.cluster import audit_lines
from jepsen_like.load import Load, Recorder
from jepsen_like.workloads.catalogue import LEASE
from jepsen_like.workloads.raftstore_caller import RaftstoreCaller
from tests.integration.real_waiting import until

CHECKERS = ("dual_owner", "versions", "acknowledged", "audit_chain", "linearizable")
# More load would keep the machine so busy that new nodes and commands have to wait.
OPS_PER_S = 20  # at each node
PROBE_EVERY_S = 0.05
SUCCESSES_MIN = 50  # A busy machine commits little during the work, so the load continues until it has this many.


async def judge_load_during(work, cluster, node_ids):
    """Load these nodes until the work is done and all are serving. Then no checker may report a violation."""
    path = cluster.directory / "history.jsonl"
    recorder = Recorder(path)
    load = Load(cluster, LEASE, recorder, lambda: RaftstoreCaller(cluster.endpoint), seed=1)
    workers = [load.work(number, node_id, OPS_PER_S) for number, node_id in enumerate(node_ids)]
    running = asyncio.gather(*workers, *(load.probe(node_id, PROBE_EVERY_S) for node_id in node_ids))
    try:
        await work
        await cluster.wait_ready(*cluster.node_ids)
        await until(lambda: recorder.counts["ok"] >= SUCCESSES_MIN, "the workers have done enough")
    finally:
        load.stop()
        await running
        recorder.close()
    await cluster.audit_settled()
    finals = {node_id: {"events": audit_lines(cluster.config.node(node_id).audit_dir)} for node_id in cluster.node_ids}
    verdicts = check_all(history.load(path).events, {"nodes": node_ids, "checkers": CHECKERS}, finals)
    failed = {name: verdict.errors or verdict.why for name, verdict in verdicts.items() if verdict.valid is not True}
    assert not failed, failed
