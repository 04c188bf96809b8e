"""`raftstore page`: what its server tells, whom it refuses, and the page in a real browser."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest
from aiohttp import web

from raftstore.cli.page import Watch, application
from raftstore.cli.target import Target
from raftstore.page import history
from tests.support import browser as browsers
from tests.support.browser import Browser
from tests.support.fake_cluster import cli

if TYPE_CHECKING:
    from tests.support.fake_cluster import FakeCluster

TOKEN = "the-token"
MARKUP = "<img/src=x/onerror=document.title='broken'>"  # a session id that the API allows
T0 = 1_800_000_000_000
BLANK = {"to_state": "ATTACHED", "from_state": "ATTACHED", "session_id": None, "asked_by": None, "detail": None}


def event(kind: str, at_s: float, node: str = "vpn-1", **fields: Any) -> dict[str, Any]:
    found = {**BLANK, "event": kind, "wall_ms": T0 + round(at_s * 1000), "node": node, "op": "reattach"}
    return found | {"owner": node, "epoch": 1, "state_version": 1, "reason": None} | fields


@pytest.fixture
def address(cluster: FakeCluster) -> Iterator[str]:
    """Where the page of the fake cluster is served."""

    async def start() -> web.AppRunner:
        target = Target(cluster.path)
        runner = web.AppRunner(application(Watch(target, fresh_s=0), TOKEN), access_log=None)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        return runner

    runner = cluster.on_loop(start())
    yield f"http://127.0.0.1:{runner.addresses[0][1]}/{TOKEN}/"
    cluster.on_loop(runner.cleanup())


def ask(address: str, path: str) -> Any:
    with urlopen(address + path) as answer:
        return json.loads(answer.read())


# --- the server


def test_only_who_knows_the_address_gets_an_answer(address: str) -> None:
    """A foreign page can point a host name of its own at the loopback address, so the name counts, too."""
    with urlopen(address) as answer:
        policy = answer.headers["Content-Security-Policy"]
        nonce = policy.split("'nonce-")[1].split("'")[0]
        assert answer.read().decode().count(f'nonce="{nonce}"') == 2
        assert answer.headers["Referrer-Policy"] == "no-referrer"
    port = address.split(":")[2].split("/")[0]
    for wrong, headers in ((address.replace(TOKEN, "guess"), {}), (address, {"Host": f"evil.example:{port}"})):
        for path in ("", "state", "session?id=s"):
            with pytest.raises(HTTPError) as refused:
                urlopen(Request(wrong + path, headers=headers))
            with refused.value as answer:
                assert answer.code == 404


def test_the_page_loads_nothing_from_outside(address: str) -> None:
    with urlopen(address) as answer:
        text = answer.read().decode()
    for outside in ("http://", "https://", "src=", "@import", "@CSS@", "@JS@"):
        assert outside not in text


def test_the_state_begins_with_the_verdict(cluster: FakeCluster, address: str) -> None:
    """It is the one of `raftstore status`. Without a majority the page says since when it may be stale."""
    found = ask(address, "state")
    assert (found["sentence"], found["is_sure"]) == ("The cluster serves", True)
    cluster.stop("vpn-3")
    found = ask(address, "state")
    assert (found["sentence"], found["command"]) == (
        "vpn-3 is gone; 3 sessions wait",
        "raftstore failover --from vpn-3",
    )
    [[kind, begin, end, node, _, is_open]] = found["past"]["faults"]
    assert (found["past"]["kinds"][kind], node, is_open) == ("gone", "vpn-3", True) and begin <= end
    for fake in cluster.nodes.values():
        fake.leader = None
    stale = ask(address, "state")
    assert (stale["exit_code"], stale["is_sure"]) == (3, False)
    assert found["sure_ms"] <= stale["sure_ms"] <= stale["now_ms"]


def test_the_page_names_a_node_of_another_release(cluster: FakeCluster, address: str) -> None:
    cluster.nodes["vpn-1"].extra_status = {"peers": [{"lag": 1}]}
    assert "another release" in ask(address, "state")["problem"]


def test_sessions_are_found_by_id_and_by_gateway(cluster: FakeCluster, address: str) -> None:
    """Also those that have not changed for so long that there is no event about them."""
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
    cluster.call(lambda: cluster.nodes["vpn-1"].add_event(**event("SessionCreated", 0, session_id="alice")))
    ask(address, "state")
    found = ask(address, "session?id=alice")
    assert found["session"]["owner"] == "vpn-1"
    assert [node["accepts"] for node in found["nodes"]] == [True, False, None]
    assert found["nodes"][1]["why"] == "SESSION_NOT_FOUND"
    assert found["history"] == [[T0, "begins at vpn-1"]]
    assert "This is no id" in ask(address, "session?id=a%20b")["nodes"][0]["why"]


def test_the_command_prints_the_address_and_ends_with_ctrl_c(cluster: FakeCluster) -> None:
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


def test_what_is_missing_is_said_before_the_page_is_served(tmp_path: Path) -> None:
    cli("init", str(tmp_path), *(part for i in (1, 2, 3) for part in ("--host", f"10.0.0.{i}")))
    (tmp_path / "operator.pem").unlink()
    result = cli("page", "--config", str(tmp_path / "cluster.conf"))
    assert (result.exit_code, result.stdout) == (1, "")
    assert "operator.pem: there is no such file" in result.stderr


# --- the past


def test_lanes_follow_the_owner() -> None:
    """The first event of the trail may be a move. It names the former owner."""
    moved = event("OwnerChanged", 5, owner="vpn-2", epoch=2, reason="TRANSFER", detail="vpn-1")
    refused = event("Refused", 6, "vpn-3", reason="OWNERSHIP_CONFLICT")
    rows = history.own_rows([moved, refused], ["vpn-1", "vpn-2"], T0 + 7000, T0 + 9000)
    assert [row[:5] for row in rows] == [[0, T0 + 5000, T0 + 5000, 0, 1], [T0 + 5000, T0 + 7000, T0 + 9000, 1, 2]]
    assert [mark[3] for mark in history.marks([moved, refused])] == [0, 1]


def test_an_owner_that_the_trail_does_not_name_is_uncertain() -> None:
    """A takeover does not say whose session it was, and the events before it may be gone."""
    taken = event("OwnerChanged", 5, owner="vpn-2", epoch=2, reason="FAILOVER")
    [unknown, now] = history.own_rows([taken], ["vpn-1", "vpn-2"], T0 + 7000, T0 + 9000)
    assert unknown[:5] == [0, 0, T0 + 5000, -1, 1]
    assert now[:5] == [T0 + 5000, T0 + 7000, T0 + 9000, 1, 2]


def test_the_trail_tells_who_was_gone() -> None:
    """A takeover tells it of a node that was lost, and its next start ends that. Overlapping spans are one."""
    events = [
        event("SessionCreated", 0, "vpn-3", session_id="s"),
        event("OwnerChanged", 5, "vpn-2", session_id="s", reason="FAILOVER"),
        event("NodeJoined", 9, "vpn-3"),
        event("NodeLeft", 20, "vpn-1"),
    ]
    told = history.losses(events)
    assert told == [("vpn-3", T0 + 5000, T0 + 9000), ("vpn-1", T0 + 20_000, None)]
    seen = ("vpn-3", T0 + 2000, T0 + 10_000)
    assert history.joined([*told, seen]) == [told[1], seen]


# --- the browser


@pytest.fixture(scope="module")
def chromium() -> Iterator[Browser]:
    if browsers.path() is None:
        pytest.skip(browsers.MISSING)
    with browsers.browser() as found:
        yield found


@pytest.fixture
def page(address: str, chromium: Browser) -> Iterator[Browser]:
    """The browser. It leaves the page before its server ends, because the page would go on asking."""
    chromium.problems.clear()
    yield chromium
    chromium.open("about:blank")
    chromium.frames()


def until(page: Browser, condition: str) -> None:
    """Wait until this is true in the page. The test's time limit ends it."""
    look = f"const look = () => ({condition}) ? done(1) : requestAnimationFrame(look); look();"
    page.ask(f"new Promise((done) => {{ {look} }})")


def test_ids_of_sessions_stay_text(cluster: FakeCluster, address: str, page: Browser) -> None:
    """Clients choose them. They appear in the lanes, in the explanation and in its history."""
    cluster.run("session", "create", MARKUP, "--node", "vpn-1")
    cluster.call(lambda: cluster.nodes["vpn-1"].add_event(**event("Detached", 0, session_id=MARKUP, reason=MARKUP)))
    page.open(address)
    until(page, "document.querySelector('#names button')")
    page.ask("document.querySelector('#names button').click()")
    until(page, "!document.getElementById('session').hidden")
    assert page.ask("document.querySelector('#session h3').textContent") == MARKUP
    assert MARKUP in page.ask("document.querySelector('#session li').textContent")
    assert page.ask("document.images.length") == 0
    assert page.problems == []


def test_the_page_works_with_the_keyboard_and_on_a_phone(cluster: FakeCluster, address: str, page: Browser) -> None:
    """Nothing is wider than the window. The tabulator reaches the search, and Enter explains a session."""
    cluster.run("session", "create", "alice", "--node", "vpn-1")
    page.size(360, 740)
    page.open(address)
    until(page, "document.querySelector('#names button')")
    assert page.ask("document.documentElement.scrollWidth") <= 360
    page.ask("document.getElementById('find').focus()")
    for letter in "alice":
        page.key(letter)
    page.ask("document.getElementById('search').requestSubmit()")
    until(page, "document.activeElement.id === 'session'")
    assert "alice" in page.ask("document.activeElement.textContent")
    assert page.ask("document.documentElement.scrollWidth") <= 360
    page.size(1400, 900)
    assert page.problems == []


def test_the_page_admits_that_it_may_be_stale(cluster: FakeCluster, address: str, page: Browser) -> None:
    """First the cluster loses its majority, and then the page loses its server."""
    page.open(address)
    until(page, "document.getElementById('sentence').textContent === 'The cluster serves.'")
    assert page.ask("document.getElementById('stale').hidden")
    for fake in cluster.nodes.values():
        fake.leader = None
    until(page, "document.getElementById('stale').textContent.startsWith('This may be stale since ')")
    assert page.ask("document.getElementById('sentence').textContent").startswith("No node has a majority")
    assert page.problems == []
    page.ask("globalThis.fetch = () => Promise.reject(new Error())")
    until(page, "document.getElementById('sentence').textContent.startsWith('Nobody answers this page')")
    assert not page.ask("document.getElementById('stale').hidden")
