"""Fills a fake cluster with sessions and WireGuard clients, and queries its page."""

import json
from typing import Any
from urllib.error import HTTPError
from urllib.parse import quote
from urllib.request import Request, urlopen

from raftstore.types import Binding, Session, SessionState, Table
from raftstore.wireguard.clients.entry import CLIENTS, ClientEntry
from raftstore.wireguard.clients.keys import new_key
from tests.support.browser import Browser
from tests.support.fake_cluster import FakeCluster

ENDPOINT = "203.0.113.9:4500"
KEY = new_key()
SEALED = new_key()
TOKEN = "the-token"
MARKUP = "<img/src=x/onerror=document.title='broken'>"  # a session id that the API allows


def ask(address: str, path: str) -> Any:
    with urlopen(address + path) as answer:
        return json.loads(answer.read())


def post(address, body, method="POST", **changed_headers):
    """Send a request as the page does, and return the status, the text and the headers. None removes a header."""
    headers = {"Origin": address.rsplit("/", 2)[0], "Content-Type": "application/json"} | changed_headers
    sent = body if isinstance(body, bytes) else json.dumps(body).encode()
    request = Request(f"{address}change", sent, {name: text for name, text in headers.items() if text}, method=method)
    try:
        answer = urlopen(request)
    except HTTPError as refusal:
        answer = refusal
    with answer:
        return answer.status, answer.read().decode(), answer.headers


def change(address, action, name="alice", **fields):
    return json.loads(post(address, {"action": action, "name": name, **fields})[1])


def put(cluster: FakeCluster, name: str, owner: str, state: SessionState = SessionState.ATTACHED) -> None:
    """Give all nodes a session about which the trail says nothing."""
    for node in cluster.nodes.values():
        node.sessions[name] = Session(name, state, owner, 1, 1, Binding("wg0", "udp", ENDPOINT), 0, 0)


def with_clients(cluster: FakeCluster, labels: dict[str, str | None], mode: str = "shared") -> None:
    """Make the nodes WireGuard gateways. vpn-1 serves these clients."""
    table = '[wireguard]\naddress = "198.51.100.10"\nclients = ["10.8.0.0/16"]\nnetworks = ["10.0.0.0/24"]\n'
    cluster.path.write_text(f'{cluster.path.read_text()}{table}mode = "{mode}"\n')
    entries = {}
    for number, (name, label) in enumerate(labels.items(), 2):
        inner = f"10.8.{number // 256}.{number % 256}"
        entries[CLIENTS + name] = ClientEntry(KEY, (inner,), KEY, label, sealed_key=SEALED).pack()
        put(cluster, name, "vpn-1")
    for node in cluster.nodes.values():
        node.shared_table = Table(1, entries)


def listed(address: str, find: str = "") -> Any:
    """Return the state as soon as it has the clients. The test's timeout bounds the wait."""
    while (state := ask(address, f"state?find={quote(find)}"))["clients"]["listed_ms"] is None:
        assert state["clients"]["problem"] is None
    return state


def finish(page: Browser, button: str) -> None:
    """Click on a button, and wait for the answer to any change that this starts."""
    page.click(button)
    page.until("!isChanging")
