"""`raftstore page`: what its server returns, whom it refuses, and the page in a real browser."""

import os
import signal
import subprocess
import sys
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest

from raftstore.page import watch
from raftstore.types import SessionState
from raftstore.version import __version__
from tests.page.rig import ENDPOINT, MARKUP, TOKEN, ask, put
from tests.support.browser import Browser
from tests.support.fake_cluster import cli
from tests.support.fake_node import NOW_MS
from tests.support.page_events import T0, event

pytestmark = pytest.mark.real_clock

if TYPE_CHECKING:
    from tests.support.fake_cluster import FakeCluster

# --- the server


def test_only_a_caller_that_knows_the_address_gets_a_response(address: str) -> None:
    """A foreign page can point its own host name at the loopback address, so the name is checked too."""
    with urlopen(address) as answer:
        policy = answer.headers["Content-Security-Policy"]
        nonce = policy.split("'nonce-")[1].split("'")[0]
        assert answer.read().decode().count(f'nonce="{nonce}"') == 2
        assert answer.headers["Referrer-Policy"] == "no-referrer"
    port = address.split(":")[2].split("/")[0]
    for wrong, headers in ((address.replace(TOKEN, "guess"), {}), (address, {"Host": f"evil.example:{port}"})):
        for path in ("", "state", "clients", "session?id=s"):
            with pytest.raises(HTTPError) as refused:
                urlopen(Request(wrong + path, headers=headers))
            with refused.value as answer:
                assert answer.code == 404


def test_the_page_loads_nothing_from_outside(address: str) -> None:
    with urlopen(address) as answer:
        text = answer.read().decode()
    for outside in ("http://", "https://", "src=", "@import", "@CSS@", "@JS@"):
        assert outside not in text


def test_the_state_starts_with_the_verdict(cluster: FakeCluster, address: str) -> None:
    """It is the verdict of `raftstore status`. Without a majority the page says when there last was one."""
    found = ask(address, "state")
    assert (found["sentence"], found["is_sure"]) == ("The cluster serves", True)
    cluster.stop("vpn-3")
    found = ask(address, "state")
    assert (found["sentence"], found["command"]) == (
        "vpn-3 is unreachable; 3 sessions are waiting",
        "raftstore failover --from vpn-3",
    )
    [[node, begin, end]] = found["past"]["outages"]
    assert found["past"]["nodes"][node] == "vpn-3" and begin <= end
    for fake in cluster.nodes.values():
        fake.leader = None
    stale = ask(address, "state")
    assert (stale["exit_code"], stale["is_sure"]) == (3, False)
    assert found["sure_ms"] <= stale["sure_ms"] <= stale["now_ms"]
    assert len(stale["past"]["without_majority"]) == 1


def test_sessions_are_found_without_a_majority(cluster: FakeCluster, address: str) -> None:
    put(cluster, "alice", "vpn-1")
    for fake in cluster.nodes.values():
        fake.leader = None
    found = ask(address, "state?find=ali")
    assert not found["is_sure"] and "alice" in str(found["past"])


def test_the_page_names_a_node_of_another_release(cluster: FakeCluster, address: str) -> None:
    cluster.nodes["vpn-1"].extra_status = {"peers": [{"lag": 1}]}
    assert "another release" in ask(address, "state")["problem"]


def test_sessions_are_found_by_id_and_by_gateway(cluster: FakeCluster, address: str) -> None:
    """This includes sessions that have been unchanged for so long that there is no event about them."""
    for name in ("alice", "bob"):
        cluster.run("session", "create", name, "--node", "vpn-1")
    assert [lane["id"] for lane in ask(address, "state")["past"]["lanes"]] == ["alice", "bob"]
    assert [lane["id"] for lane in ask(address, "state?find=al")["past"]["lanes"]] == ["alice"]
    assert len(ask(address, "state?find=vpn-1")["past"]["lanes"]) == 2
    assert ask(address, "state?find=vpn-2")["past"]["lanes"] == []


def test_each_sticky_gateway_is_asked_for_its_own_sessions(cluster: FakeCluster, address: str) -> None:
    for number, node in enumerate(cluster.nodes.values(), 1):
        node.extra_status = {"strategy": "sticky"}
        cluster.run("session", "create", f"s{number}", "--node", node.node_id)
    assert [lane["id"] for lane in ask(address, "state")["past"]["lanes"]] == ["s1", "s2", "s3"]
    assert [lane["id"] for lane in ask(address, "state?find=vpn-3")["past"]["lanes"]] == ["s3"]


def test_a_session_is_explained_by_every_gateway(cluster: FakeCluster, address: str) -> None:
    """Each says whether its client could reattach there, and why not. The history comes from the audit trail."""
    cluster.run("session", "create", "alice", "--node", "vpn-1")
    cluster.stop("vpn-3")
    created = event("SessionCreated", 0, session_id="alice", remote=ENDPOINT)
    cluster.call(lambda: cluster.nodes["vpn-1"].add_event(**created))
    ask(address, "state")
    found = ask(address, "session?id=alice")
    assert found["session"]["owner"] == "vpn-1"
    assert [node["accepts"] for node in found["nodes"]] == [True, False, None]
    assert found["nodes"][1]["why"] == "SESSION_NOT_FOUND"
    assert found["history"] == [[T0, f"is created at vpn-1, from {ENDPOINT}"]]
    assert "This is not a valid id" in ask(address, "session?id=a%20b")["nodes"][0]["why"]


def test_the_command_prints_the_address_and_exits_on_ctrl_c(cluster: FakeCluster) -> None:
    command = [sys.executable, "-m", "raftstore", "page", "--config", str(cluster.path)]
    environment = {k: v for k, v in os.environ.items() if k not in ("DISPLAY", "WAYLAND_DISPLAY")}
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment) as process:
        assert process.stdout is not None
        try:
            address = process.stdout.readline().strip()
            assert ask(address, "state")["cluster"] == "test"
            process.send_signal(signal.SIGINT)
            assert process.wait() == 0
        finally:
            process.kill()


def test_missing_prerequisites_are_reported_before_the_page_is_served(tmp_path: Path) -> None:
    cli("init", str(tmp_path), *(part for i in (1, 2, 3) for part in ("--host", f"10.0.0.{i}")))
    (tmp_path / "operator.pem").unlink()
    result = cli("page", "--config", str(tmp_path / "cluster.conf"))
    assert (result.exit_code, result.stdout) == (1, "")
    assert "operator.pem: no such file" in result.stderr


# --- waiting sessions


def test_sessions_that_wait_come_first_among_many(cluster: FakeCluster, address: str) -> None:
    """Their ids sort last, and ended sessions of the same gateway fill a whole page before them."""
    for number in range(watch.LISTED):
        put(cluster, f"a{number}", "vpn-1")
        put(cluster, f"b{number}", "vpn-3", SessionState.TERMINATED)
    put(cluster, "z1", "vpn-3")
    put(cluster, "z2", "vpn-3", SessionState.RECOVERING)
    past = ask(address, "state")["past"]
    assert (len(past["lanes"]), past["has_more"]) == (watch.LANES_MAX, True)
    assert [(lane["id"], lane["waits"]) for lane in past["lanes"][:3]] == [("z1", True), ("z2", True), ("a0", False)]
    assert past["lanes"][0]["address"] == ENDPOINT


# --- the browser


def test_session_ids_are_rendered_as_text(cluster: FakeCluster, address: str, page: Browser) -> None:
    """Clients choose them. They appear in the lanes, in the explanation and in its history."""
    cluster.run("session", "create", MARKUP, "--node", "vpn-1")
    cluster.call(lambda: cluster.nodes["vpn-1"].add_event(**event("Detached", 0, session_id=MARKUP, reason=MARKUP)))
    page.open(address)
    page.until("document.querySelector('#names button')")
    page.ask("document.querySelector('#names button').click()")
    page.until("!document.getElementById('session').hidden")
    assert page.ask("document.querySelector('#session h3').textContent") == MARKUP
    assert MARKUP in page.ask("document.querySelector('#session li').textContent")
    assert page.ask("document.images.length") == 0
    assert page.problems == []


def test_the_page_works_with_the_keyboard_and_on_a_phone(cluster: FakeCluster, address: str, page: Browser) -> None:
    """Nothing is wider than the window. The Tab key reaches the search, and Enter explains a session."""
    cluster.run("session", "create", "alice", "--node", "vpn-1")
    page.size(360, 740)
    page.open(address)
    page.until("document.querySelector('#names button')")
    assert page.ask("document.documentElement.scrollWidth") <= 360
    page.ask("document.getElementById('find').focus()")
    for letter in "alice":
        page.key(letter)
    page.ask("document.getElementById('search').requestSubmit()")
    page.until("document.activeElement.id === 'session'")
    assert "alice" in page.ask("document.activeElement.textContent")
    assert page.ask("document.documentElement.scrollWidth") <= 360
    page.size(1400, 900)
    assert page.problems == []


def test_gateways_say_whether_they_could_take_over(cluster: FakeCluster, address: str, page: Browser) -> None:
    """A witness is not a gateway, so its missing lease is not reported."""
    fit = {"clients": {}, "fitness": "healthy", "probed": {"handshake": "passes", "forwarding": "passes"}}
    cluster.nodes["vpn-1"].extra_status = fit
    cluster.nodes["vpn-2"].extra_status = fit | {"probed": {"handshake": "passes", "forwarding": "fails"}}
    cluster.nodes["vpn-3"].extra_status = {"is_witness": True, "release": "0.11.0"}
    page.size(360, 740)
    page.open(address)
    page.until("document.querySelector('#nodes tr')")
    cells = page.ask("[...document.querySelectorAll('#nodes .takeover')].map((cell) => cell.innerText.trim())")
    assert cells == ["yes", "no\nthe probe fails at forwarding"]
    assert page.ask("document.getElementById('witnesses').textContent") == "Witness vpn-3 (0.11.0): votes"
    assert page.ask("document.querySelector('#nodes small').textContent") == f"leader, {__version__}"
    assert page.ask("document.documentElement.scrollWidth") <= 360
    page.size(1400, 900)
    past = ask(address, "state")["past"]
    assert (past["nodes"], past["outages"]) == (["vpn-1", "vpn-2"], [])
    assert [reply["node"] for reply in ask(address, "session?id=alice")["nodes"]] == ["vpn-1", "vpn-2"]
    assert page.problems == []


def test_the_page_reports_unanswered_clients(cluster: FakeCluster, address: str) -> None:
    for node in cluster.nodes.values():
        traffic = {"is_answering": False, "unanswered_clients": 1, "silent_clients": 0}
        node.extra_status = {"clients": {}, "traffic": traffic}
    state = ask(address, "state")
    assert state["exit_code"] == 6 and state["sentence"].startswith("3 clients send requests and get no answer")


def test_the_page_says_since_when_it_lacks_news(cluster: FakeCluster, address: str, page: Browser) -> None:
    """First the cluster loses its majority, and then the page loses its server."""
    page.open(address)
    page.until("document.getElementById('sentence').textContent === 'The cluster serves.'")
    assert page.ask("document.getElementById('stale').hidden")
    for fake in cluster.nodes.values():
        fake.leader = None
    page.until("document.getElementById('stale').textContent.includes('The cluster last had one at ')")
    assert page.text("#sentence") == "No node has a majority, so the cluster refuses all changes."
    assert page.text("#advice") == "Check the network between the nodes."
    assert page.problems == []
    page.ask("globalThis.fetch = () => Promise.reject(new Error())")
    page.until("document.getElementById('sentence').textContent.startsWith('The connection is lost')")
    assert not page.ask("document.getElementById('stale').hidden")


def open_lanes(page: Browser, address: str) -> tuple[float, float, float]:
    """Open the page, and return the left edge, width and vertical center of the first lane."""
    page.size(1280, 1200)
    page.open(address)
    page.until("document.querySelector('#names button')")
    left, width, top = page.ask("(({ left, width, top }) => [left, width, top])(lanes_.getBoundingClientRect())")
    return left, width, top + 12


def test_the_bar_of_a_dead_gateway_ends_with_its_lease(cluster: FakeCluster, address: str, page: Browser) -> None:
    """The lease expired 20 seconds before the page was opened."""
    put(cluster, "alice", "vpn-3")
    lease = {"node": "vpn-3", "live": False, "draining": False, "sessions": 1, "lease_until_ms": NOW_MS - 20_000}
    cluster.nodes["vpn-1"].extra_status = {"nodes": [lease]}
    left, width, y = open_lanes(page, address)
    [[begin_ms, _, _]] = page.ask("visible[0].gaps")
    assert page.ask("document.querySelector('#names .badge').textContent") == "waits"
    has_colour = """(at) => {
        const copy = new OffscreenCanvas(1, 1).getContext('2d');
        copy.drawImage(lanes_, -Math.round(scale(lanes_.clientWidth)(at)), -19);
        const pixel = copy.getImageData(0, 0, 1, 1).data;
        return '#' + [...pixel.slice(0, 3)].map((each) => each.toString(16).padStart(2, '0')).join('') === FILLS[2];
    }"""
    assert page.ask(f"[{begin_ms - 1000}, {begin_ms + 1000}].map({has_colour})") == [True, False]
    page.mouse("mouseMoved", left + width - 5, y)
    page.until("document.getElementById('tip').textContent.includes('vpn-3 has no lease')")
    assert page.problems == []


def test_short_bars_are_labeled_and_marks_do_not_overlap(cluster: FakeCluster, address: str, page: Browser) -> None:
    """Two moves, a refusal and a reattach happen within a few pixels, at the very end of a lane on a phone."""
    put(cluster, "alice", "vpn-1")
    open_lanes(page, address)
    marks = page.ask("""(() => {
        const end = view.to, bar = (from, to, node) => [end - from, end - to, end - to, node, 1, 1];
        const own = [bar(60000, 900, 0), bar(900, 500, 1), bar(500, 0, 2)];
        const lane = { own, marks: [[end - 600, true], [end - 600, false], [end - 590, false]] };
        return placedMarks(lanes_.getContext('2d'), lane, scale(230), 230);
    })()""")
    assert [mark.get("node", mark["kind"]) for mark in marks] == [1, "refusal", "change", 2]
    assert all(right["middle"] - left["middle"] >= 12 for left, right in pairwise(marks))
    assert marks[-1]["middle"] <= 230 - 6
    assert page.ask("[tagsOf(['gw1', 'gw02']), tagsOf(['a-1', 'b-1'])]") == [["1", "2"], ["A", "B"]]


def test_the_mouse_zooms_in_and_the_zoom_persists(cluster: FakeCluster, address: str, page: Browser) -> None:
    """It persists across polls and reloads. A button resets it."""
    put(cluster, "alice", "vpn-1")
    left, width, y = open_lanes(page, address)
    page.mouse("mousePressed", left + width * 0.7, y, button="left", clickCount=1)
    page.mouse("mouseReleased", left + width * 0.9, y, button="left", clickCount=1)
    page.until("location.hash")
    chosen = page.ask("[view.from, view.to]")
    assert 0 < chosen[1] - chosen[0] < 30_000
    assert page.ask("document.getElementById('session').hidden"), "a drag is no click"
    assert page.ask("ask().then(() => [view.from, view.to])") == chosen
    again = page.ask("location.href")
    page.open("about:blank")
    open_lanes(page, again)
    assert page.ask("view.to - view.from") == chosen[1] - chosen[0]
    assert page.ask("zoom.to") == chosen[1]
    page.ask("document.querySelector('#zoom button:last-of-type').click()")
    page.until("!location.hash && view.from === data.begin_ms && view.to === data.end_ms")
    assert page.problems == []


def test_keyboard_and_touch_zoom(cluster: FakeCluster, address: str, page: Browser) -> None:
    put(cluster, "alice", "vpn-1")
    left, _, y = open_lanes(page, address)
    page.ask("lanes_.focus()")
    page.key("+")
    assert page.ask("zoom") == {"span": 30_000, "to": None}
    page.key("ArrowLeft")
    assert page.ask("view.to < data.end_ms")
    page.key("Escape")
    assert page.ask("zoom") is None
    for kind, places in (("touchStart", (300, 400)), ("touchMove", (200, 500)), ("touchEnd", ())):
        points = [{"x": left + x, "y": y, "id": finger} for finger, x in enumerate(places)]
        page.call("Input.dispatchTouchEvent", type=kind, touchPoints=points)
    page.until("zoom")
    assert page.ask("zoom.span") == pytest.approx(20_000, rel=0.02)
    assert page.problems == []


def test_times_carry_their_zone(address: str, page: Browser) -> None:
    page.call("Emulation.setTimezoneOverride", timezoneId="Etc/GMT-9")
    page.open(address)
    page.until("document.getElementById('clock').textContent")
    for place in ("clock", "past", "corner"):
        assert page.ask(f"document.getElementById('{place}').textContent").endswith("GMT+9")


def test_enter_right_after_part_of_an_id_explains_its_one_match(
    cluster: FakeCluster, address: str, page: Browser
) -> None:
    """The search has not answered yet at that moment."""
    for name in ("alice-phone", "bob-phone"):
        put(cluster, name, "vpn-1")
    page.open(address)
    page.until("document.querySelectorAll('#names button').length === 2")
    page.ask("$('find').value = 'alice'; $('find').dispatchEvent(new Event('input')); $('search').requestSubmit()")
    page.until("!$('session').hidden")
    assert page.text("#session-heading") == "alice-phone"
