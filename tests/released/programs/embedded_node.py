"""Runs a node until SIGTERM. Unlike `raftstore run` it resumes nothing, so sessions that move here stay FROZEN."""

import signal
import sys

from raftstore import BlockingNode, ClusterConfig

signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
node = BlockingNode(ClusterConfig.load("cluster.conf"), sys.argv[1])
node.start(wait_ms=120_000)
print("The embedded node serves.", flush=True)
signal.sigwait([signal.SIGTERM])
node.stop()
