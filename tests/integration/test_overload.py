"""Ten thousand callers hit a node with a low concurrency limit. Each gets an answer, and memory stays bounded."""

import contextlib
import json
import resource
import socket
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.integration.real_cluster import RealCluster
from tests.integration.real_waiting import WAIT_S, created

pytestmark = pytest.mark.real_clock

CALLERS = 10_000
PENDING_OPS_MAX = 64
GROWTH_MAX_KIB = 200_000
# The node got no CPU time for a second, or this process got so little that the node timed out waiting for the request.
# The caller then retries.
STALLED = ("LEASE_LOST", "NODE_NOT_LIVE", "")


@pytest.fixture(scope="module")
def cluster() -> Iterator[RealCluster]:
    """One node that admits few concurrent operations."""
    with RealCluster(1, limits={"pending_ops_max": PENDING_OPS_MAX}) as real:
        yield real


def memory_kib(pid: int) -> int:
    """Resident memory of a process."""
    [line] = [x for x in Path(f"/proc/{pid}/status").read_text().splitlines() if x.startswith("VmRSS:")]
    return int(line.split()[1])


def connections_possible() -> int:
    """How many connections this process can open at once. A node has the same descriptor limit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = 2 * CALLERS
    if soft != resource.RLIM_INFINITY and soft < wanted:
        soft = wanted if hard == resource.RLIM_INFINITY else min(hard, wanted)
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    return CALLERS if soft == resource.RLIM_INFINITY else min(CALLERS, soft // 2)


def connected(path: str) -> socket.socket:
    """Return a new connection to the node."""
    connection = socket.socket(socket.AF_UNIX)
    connection.connect(path)  # waits until the node has accepted the earlier connections
    connection.settimeout(WAIT_S)
    return connection


def ask(connection: socket.socket, number: int) -> None:
    """Send a request. The connection will hold the answer."""
    body = b'{"ttl_ms": 60000, "timeout_ms": 60000}'
    head = b"POST /v1/sessions/many-%d/create HTTP/1.1\r\nHost: n\r\nContent-Length: %d\r\nConnection: close\r\n\r\n"
    connection.sendall(head % (number, len(body)) + body)


def reply(connection: socket.socket) -> str:
    """Return "200", or the reason of the refusal, or an empty string if the node closed the connection first."""
    with connection, connection.makefile("rb") as answer, contextlib.suppress(ConnectionError):
        head, _, body = answer.read().partition(b"\r\n\r\n")
        return "200" if head.startswith(b"HTTP/1.1 200 ") else str(json.loads(body)["reason"]) if head else ""
    return ""


def ask_all(path: str) -> Counter[str]:
    """Send all callers' requests at once, up to this process's connection limit. Return the responses."""
    answers: Counter[str] = Counter()
    left, at_once = list(range(CALLERS)), connections_possible()
    while left:
        now, left = left[:at_once], left[at_once:]
        callers = [(connected(path), number) for number in now]
        for caller in callers:
            with contextlib.suppress(ConnectionError):  # `reply` notices this too.
                ask(*caller)
        for connection, number in callers:
            answer = reply(connection)
            if answer in STALLED:
                left.append(number)
            else:
                answers[answer] += 1
    return answers


async def test_callers_over_the_limit_are_refused_and_the_node_keeps_serving(cluster):
    """Each caller gets a commit or OVERLOADED. Afterwards the node still serves."""
    pid = cluster.pid("vpn-1")
    before = memory_kib(pid)
    answers = ask_all(f"{cluster.directory}/run/vpn-1.sock")
    assert set(answers) == {"200", "OVERLOADED"} and answers.total() == CALLERS, answers
    assert memory_kib(pid) - before < GROWTH_MAX_KIB
    async with cluster.connect() as nodes:
        await cluster.wait_ready("vpn-1")
        status = await nodes["vpn-1"].status()
        assert status["sessions_total"] == answers["200"] > 0
        # Some were refused by the operation limit, not just by the connection limit.
        assert status["counters"]["refused:OVERLOADED"] > 0
        await created(nodes["vpn-1"], "after-the-rush")
