"""The `revoked` file as users save and type it. No possible reading of it lets a revoked certificate in."""

import math
import random
import time

import pytest

from raftstore.errors import TransportError
from raftstore.system.times import format_time
from raftstore.transport import revocations
from raftstore.transport.revocations import read_revocations
from tests.support.editors import ENCODINGS, IN_CP1252

CLEAN = ["alice", "bob 2026-12-22T10:00:00Z"]
MEANS = {"alice": math.inf, "bob": 1_797_933_600}


def read(directory, data):
    (directory / "revoked").write_bytes(data)
    return read_revocations(directory / "ca.pem")


@pytest.mark.parametrize("seed", range(40))
def test_harmless_edits_have_no_effect(tmp_path, seed):
    rng = random.Random(seed)
    lines = []
    for line in CLEAN:
        lines += rng.sample(["", "# gestohlen in Köln", IN_CP1252, " \t"], rng.randint(0, 2))
        line = line.replace(" ", rng.choice((" ", "\t", "\xa0", "  "))).replace("T10", rng.choice(("T10", " 10")))
        lines.append(rng.choice(("", "  ", "\u200b")) + line + rng.choice(("", " ", " # lost")))
    end = rng.choice(("\n", "\r\n", "\r"))
    text = end.join(lines) + rng.choice(("", end))
    found = read(tmp_path, text.encode(rng.choice(ENCODINGS), "surrogateescape"))
    assert (found.before, found.problems) == (MEANS, [])


@pytest.mark.parametrize(
    "line", ["bob alice", "alice, bob", "bob;alice", '"alice"', "Alice", "alice.pem", "- alice", "bob 2026-12-22 alice"]
)
def test_an_ambiguous_line_is_reported_and_refuses_each_name_in_it(tmp_path, line):
    found = read(tmp_path, f"carol\n{line}\n".encode())
    (problem,) = found.problems
    assert found.before["alice"] == math.inf and "revoked: line 2: " in problem


def test_a_comment_after_a_time_lets_the_newer_certificate_in(tmp_path):
    found = read(tmp_path, b"bob 2026-12-22T10:00:00Z lost laptop\n")
    assert (found.before["bob"], len(found.problems)) == (MEANS["bob"], 1)


@pytest.fixture(params=["UTC0", "CET-1CEST,M3.5.0,M10.5.0/3", "CST6CDT,M3.2.0,M11.1.0"])
def zone(request, monkeypatch):
    """The nodes of a cluster may be in different time zones, and all must read the same time."""
    with monkeypatch.context() as patch:
        patch.setenv("TZ", request.param)
        time.tzset()
        yield request.param
    time.tzset()


def test_a_time_means_the_same_in_every_zone(tmp_path, zone):
    forms = ["2026-12-22 10:00", "2026/12/22 10:00:00 UTC", "2026-12-22 11:00:00 CET", "2026-12-22 at 10:00 am"]
    forms += ["20261222T100000Z", "2026-12-22 05:00 -0500", "2026-12-22T11:00+01", "2026-W52-2T10"]
    for form in forms:
        found = read(tmp_path, f"bob {form}".encode())
        assert (found.before, found.problems) == ({"bob": MEANS["bob"]}, []), form


def test_a_printed_time_is_read_back_or_refuses_all(tmp_path, zone):
    rng = random.Random(zone)
    for moment_s in (rng.randrange(1_500_000_000, 2_500_000_000) for _ in range(30)):
        found = read(tmp_path, f"bob {format_time(moment_s * 1000)}".encode())
        assert (found.before["bob"], len(found.problems)) == ((math.inf, 1) if "CST" in zone else (moment_s, 0))


def test_a_partly_parsed_time_refuses_all_certificates(tmp_path, zone):
    """Its prefix alone is an earlier time, which would let the stolen certificate in."""
    forms = ["2026-12-22 10.30", "2026-12-22 10:30 CST", "2026-12-22 10 pm", "2026-12-22 noon", "2026-12-22 25:00"]
    forms += ["2026-12-22 10:30 UTC -8", "22.12.2026", "yesterday", "now", "2h", "10:30", "20261222s", "1797933600"]
    for form in forms:
        found = read(tmp_path, f"bob {form}".encode())
        assert (found.before["bob"], len(found.problems)) == (math.inf, 1), form


def test_the_file_and_the_reports_about_it_are_bounded(tmp_path, monkeypatch):
    data = "".join(f"a{number},\n" for number in range(100)).encode()
    found = read(tmp_path, data)
    assert found.shown_names()[-1] == found.shown_problems()[-1] == "and 80 more"
    monkeypatch.setattr(revocations, "REVOKED_BYTES_MAX", len(data) - 1)
    with pytest.raises(TransportError, match="revoked: this list cannot be read: it is larger than"):
        read(tmp_path, data)
