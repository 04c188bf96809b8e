"""Every wait on another machine, against a peer that goes silent and against a slow name server.

Code that waits in a new place adds a row to one of the tables.
"""

import asyncio

import pytest

from tests.plugins.tiers import ROOT
from tests.waits import command_waits, node_waits, stream_waits

WAITS = node_waits.WAITS | command_waits.WAITS | stream_waits.WAITS
FOREVER_S = 290  # on the virtual clock, where an endless wait would otherwise take minutes to fail

# These need a browser, a namespace, a gateway or another rig, so their tests are where those fixtures are.
ELSEWHERE = {
    "node: a snapshot's next chunk": "raft/test_snapshots.py::test_a_lost_chunk_is_noticed_and_sent_again",
    "node: a request to its API": "node/http/test_server.py::test_a_partial_request_holds_no_slot_and_times_out",
    "node: a request to its health port": "wireguard/test_health_port.py::test_a_caller_that_stays_silent_is_dropped",
    "browser: a poll": "page/test_controls.py::test_silence_makes_the_page_stale_and_aborts_no_change",
    "browser: a hidden tab": "page/test_controls.py::test_a_hidden_tab_gives_no_old_verdict",
    "doctor and install": "doctor/test_slow_names.py::test_a_slow_name_server_is_no_problem_but_a_silent_port_is",
    "announce-aws: its API": "places/test_programs.py::test_aws_reports_a_silent_api",
    "announce-aws: the name server": "places/test_programs.py::test_aws_takes_over_despite_a_slow_name_server",
    "announce-hetzner: its API": "places/test_programs.py::test_hetzner_takes_over_despite_lost_answers",
    "announce-hetzner: the name server": "places/test_programs.py::test_hetzner_waits_for_a_slow_name_server_only_once",
    "announce-route, and any other program": (
        "gateway/modes/test_floating.py::test_an_announcement_that_hangs_is_cancelled_and_the_address_is_passed_on"
    ),
}


@pytest.mark.parametrize("name", WAITS)
async def test_a_wait_ends_on_silence_and_survives_slowness(name, tmp_path, monkeypatch):
    async with asyncio.timeout(FOREVER_S):
        await WAITS[name](tmp_path, monkeypatch)


def test_the_other_waits_still_have_their_tests():
    for test in ELSEWHERE.values():
        file, _, function = test.partition("::")
        assert f"def {function}(" in (ROOT / "tests" / file).read_text(), test
