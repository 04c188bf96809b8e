"""`session list --all` prints each page before it asks for the next."""

import json

import pytest

from raftstore import Reason, Unavailable
from tests.page.rig import put

pytestmark = pytest.mark.real_clock

IDS = ["a", "b", "c-is-much-longer-than-the-others", "d", "e"]


@pytest.fixture
def node(cluster, monkeypatch):
    monkeypatch.setattr("raftstore.cli.session_list.PAGE_MAX", 2)
    for name in IDS:
        put(cluster, name, "vpn-3" if name == "c-is-much-longer-than-the-others" else "vpn-1")
    return cluster.nodes["vpn-1"]


def refuse_later_pages(node, reason, consistencies):
    list_sessions = node.list_sessions

    async def refusing(**options):
        if options.get("after") and options["consistency"] in consistencies:
            raise Unavailable(reason)
        return await list_sessions(**options)

    node.list_sessions = refusing


def test_many_pages_make_the_same_json_as_one(cluster, node):
    paged = cluster.run("session", "list", "--all", "-o", "json").stdout
    assert paged == cluster.run("session", "list", "-o", "json").stdout
    assert paged == json.dumps(json.loads(paged), indent=2) + "\n"
    assert json.loads(paged)["gone_owners"] == ["vpn-3"]


def test_a_later_page_with_a_wider_cell_keeps_one_line_for_each_session(cluster, node):
    lines = cluster.run("session", "list", "--all").stdout.splitlines()
    assert [line.split()[:2] for line in lines] == [["SESSION", "STATE"], *([name, "ATTACHED"] for name in IDS)]


@pytest.mark.parametrize("output", ["table", "json"])
def test_a_list_that_breaks_off_has_printed_its_pages_and_says_where_to_resume(cluster, node, output):
    refuse_later_pages(node, Reason.OVERLOADED, ["linearizable"])
    result = cluster.run("session", "list", "--all", "-o", output)
    assert (result.exit_code, result.stdout.count("ATTACHED")) == (1, 2)
    assert result.stderr.endswith("The list is incomplete. To get the rest, add --after b\n")
    with pytest.raises(json.JSONDecodeError):
        json.loads(result.stdout)


def test_a_list_that_loses_the_majority_goes_on_and_is_marked_as_stale(cluster, node):
    refuse_later_pages(node, Reason.NO_QUORUM, ["linearizable"])
    listed = cluster.json("session", "list", "--all")
    assert ([each["session_id"] for each in listed["sessions"]], listed["may_be_stale"]) == (IDS, True)
