"""`config set timing`, and what `raftstore status` says about a timing that is too fast."""

import json

import pytest

from raftstore.config.timings import BUSY, DEDICATED, DISTANT
from raftstore.manage.status.timing import remarks_on_timing
from raftstore.testing.waiting import until
from tests.support.fake_cluster import FakeCluster
from tests.support.fake_node import first_map

VOTERS = ["vpn-1", "witness"]
CLOSURES = {"count": 16, "total_ms": 9_000, "longest_ms": 800, "last_ago_ms": 360_000}


async def test_a_running_cluster_switches_between_all_timings(running):
    """With one node the leader refuses no timing, however busy the machine is."""
    async with running(size=1) as site:
        node = site.nodes["vpn-1"]
        for timing in (DEDICATED, BUSY, DISTANT, DEDICATED, DISTANT, BUSY, DEDICATED):
            await site.serving("vpn-1")
            result = await site.type("config", "set", "timing", timing.name)
            assert result.exit_code == 0, result.output
            assert f"timing.short_lease_ms {timing.keys['short_lease_ms']}" in " ".join(result.stdout.split())
            assert node.status()["timing"] == timing.keys
        assert 'The timing is "dedicated"' in (await site.type("config", "show")).stdout

        await site.serving("vpn-1")
        await site.type("config", "set", "timing.lease_ttl_ms", "20s", "timing", '"Distant"')
        assert node.status()["timing"] == DISTANT.keys | {"lease_ttl_ms": 20_000}
        assert json.loads((await site.type("config", "show", "-o", "json")).stdout)["timing"] is None
        await until(lambda: node._runtime._watchdog._stall_max_ns == 3 * 10**9, "the watchdog follows")


@pytest.fixture
def fake(tmp_path):
    nodes = FakeCluster(tmp_path)
    nodes.start()
    yield nodes
    nodes.close()


def test_an_empty_name_is_refused(fake):
    result = fake.run("config", "set", "timing", "")
    assert result.exit_code == 2
    assert "is empty" in result.stderr


@pytest.mark.parametrize("name", ["shared", "500"])
def test_an_unknown_name_is_refused_with_the_known_ones(fake, name):
    result = fake.run("config", "set", "timing", name)
    assert result.exit_code == 2
    assert "Use one of: dedicated, busy, distant" in result.stderr


def test_a_stall_limit_in_the_file_that_defeats_the_timing_is_reported(fake):
    fake.maps.append(first_map()._replace(level=3))
    assert "loop_stall_max_ms" not in fake.run("config", "set", "timing", "distant").stderr
    fake.path.write_text(fake.path.read_text() + "\n[timing]\nloop_stall_max_ms = 1000\n")
    assert "sets timing.loop_stall_max_ms to 1000" in fake.run("config", "set", "timing", "busy").stderr


def remarks_of(timing, *peers, **more):
    status = {"quorum": True, "voters": VOTERS, "timing": timing.keys, "peers": peers}
    return list(remarks_on_timing({"vpn-1": status | more}))


def link(round_trip_ms, node="witness"):
    return {"node": node, "rtt_us": 900_000, "rtt_min_us": round_trip_ms and round_trip_ms * 1_000}


def test_closures_are_reported_with_the_next_slower_timing():
    assert remarks_of(DEDICATED, gate_closures=CLOSURES) == [
        "In the last hour the gate of vpn-1 closed 16 times while it had clients: 9000 ms in total, 800 ms at the "
        "longest, and last 6 min ago. If its machine or its network only paused, choose a slower timing: raftstore "
        "config set timing busy"
    ]
    assert "config set" not in remarks_of(DISTANT, gate_closures=CLOSURES)[0]
    assert remarks_of(DEDICATED, gate_closures=CLOSURES | {"count": 0}) == []


@pytest.mark.parametrize(
    ("timing", "closed_ms", "advised"),
    [(DEDICATED, 1_500, "distant"), (BUSY, 1_000, "distant"), (BUSY, 1_500, None), (DEDICATED, 210_000, None)],
)
def test_a_timing_is_advised_only_if_it_would_have_bridged_the_pause(timing, closed_ms, advised):
    (remark,) = remarks_of(timing, gate_closures=CLOSURES | {"longest_ms": closed_ms})
    assert (remark.partition("config set timing ")[2] or None) == advised


@pytest.mark.parametrize(
    ("timing", "round_trip_ms", "advice"),
    [(DEDICATED, 80, "timing busy"), (DEDICATED, 120, "timing distant"), (BUSY, 120, "timing distant")],
)
def test_a_slow_link_is_reported_with_the_timing_that_allows_it(timing, round_trip_ms, advice):
    (remark,) = remarks_of(timing, link(round_trip_ms))
    assert remark.startswith(f"The round trip between vpn-1 and witness takes {round_trip_ms} ms")
    assert remark.endswith(advice)


def test_a_link_that_no_named_timing_allows_is_reported_too():
    assert remarks_of(DISTANT, link(400))[0].endswith("Lengthen the election timeouts and the leases.")


def test_one_slow_ping_and_a_learner_cause_no_remark():
    assert remarks_of(DEDICATED, link(30), link(None), link(500, "learner")) == []
    assert remarks_of(DISTANT, link(200)) == []
