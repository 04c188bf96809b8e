"""The simulator's links keep the contract of the real ones: which nodes are connected, and what arrives."""

from collections.abc import Callable
from random import Random

import pytest

from jepsen_like.sim.machine.links import SimLinks
from jepsen_like.sim.machine.network import SimNetwork
from jepsen_like.sim.machine.virtual_time import MS, Life, Scheduler, SimLoop
from raftstore.members import KnownMap
from raftstore.transport.counters import LinkEvent
from raftstore.transport.hello import LocalIdentity
from raftstore.transport.interfaces import Endpoint, LinkLimits
from tests.support.links import Recorder

CLUSTER_ID = "ab" * 16
ANYWHERE = (Endpoint("127.0.0.1", 1),)


class Nodes:
    """Links of a few nodes on one network. `known` holds what each of them says about the cluster."""

    def __init__(self, seed: int, names: str = "ab", **limits: int) -> None:
        self.scheduler, self.errors = Scheduler(), list[str]()
        self.network = SimNetwork(self.scheduler, Random(seed))
        self.known = dict.fromkeys(names, KnownMap())
        self.heard = {name: Recorder() for name in names}
        self.links = {name: self._make(name, names, LinkLimits(**limits)) for name in names}

    def _make(self, name: str, names: str, limits: LinkLimits) -> SimLinks:
        loop = SimLoop(self.scheduler, Life(), self.errors.append)
        local = LocalIdentity("test", name, ord(name), 1, known=lambda: self.known[name])
        return SimLinks(self.network, loop, local, self.heard[name], limits, members=names)

    def start(self) -> None:
        for links in self.links.values():
            links.loop.run(links.loop.create_task, links.start())

    def run(self, ms: int) -> None:
        self.scheduler.run_until(self.scheduler.now + ms * MS)
        assert self.errors == []

    def send(self, sender: str, receiver: str, *payloads: bytes) -> None:
        links = self.links[sender]

        def send() -> None:
            assert all(links.send(receiver, payload) for payload in payloads)
            links.flush()

        links.loop.run(send)

    def call(self, name: str, method: Callable[..., object], *args: object) -> None:
        self.links[name].loop.run(method, *args)


@pytest.mark.parametrize("seed", range(20))
def test_nodes_that_dial_each_other_simultaneously_keep_one_connection(seed: int) -> None:
    """Both ends belong to the same connection, and it stays."""
    nodes = Nodes(seed, dial_delay_ms=0)
    nodes.start()
    nodes.run(1_000)
    a, b = (nodes.links[name]._current for name in "ab")
    assert a["b"].other is b["a"]
    ups = [len(heard.ups()) for heard in nodes.heard.values()]
    assert max(ups) <= 2
    nodes.run(10_000)
    assert [len(heard.ups()) for heard in nodes.heard.values()] == ups


@pytest.mark.parametrize("seed", range(5))
def test_what_the_accepting_node_sends_immediately_arrives(seed: int) -> None:
    """It never overtakes the hello, because the node that has dialed would drop it."""
    nodes = Nodes(seed)
    nodes.heard["b"].peer_connected = lambda *_: nodes.send("b", "a", b"first")  # type: ignore[method-assign]
    nodes.start()
    nodes.run(3_000)
    assert nodes.heard["a"].messages("b") == [b"first"]


def test_links_follow_the_members() -> None:
    """A node that is no longer a member is disconnected, and one that is added again is reconnected."""
    nodes = Nodes(1, "abc")
    nodes.start()
    nodes.run(3_000)
    assert nodes.links["a"].connected() == {"b", "c"}
    for name in "ab":
        nodes.call(name, nodes.links[name].follow, dict.fromkeys("ab", ANYWHERE))
    nodes.call("c", nodes.links["c"].follow, {})
    nodes.run(3_000)
    assert [sorted(nodes.links[name].connected()) for name in "abc"] == [["b"], ["a"], []]
    assert nodes.heard["a"].downs() == [LinkEvent.PEER_REMOVED]
    nodes.call("c", nodes.links["c"].follow, dict.fromkeys("abc", ANYWHERE))
    nodes.run(3_000)
    assert nodes.links["c"].connected() == {"a", "b"}


@pytest.mark.parametrize("superseded_deliver", [False, True])
def test_after_a_new_hello_nothing_from_the_previous_connections_arrives(superseded_deliver: bool) -> None:
    """Not even data that arrived together with the message that gave the cluster id."""
    nodes = Nodes(2)
    nodes.network.superseded_deliver = superseded_deliver
    nodes.start()
    nodes.run(3_000)

    def learn(_peer: str, _payload: bytes) -> None:
        nodes.known["b"] = KnownMap(CLUSTER_ID, 1, frozenset("ab"))
        nodes.links["b"].greet_again()
        assert nodes.heard["b"].downs() == []

    nodes.heard["b"].on_each = learn
    nodes.send("a", "b", b"1", b"2", b"3")
    nodes.send("a", "b", b"4")
    nodes.run(3_000)
    assert nodes.heard["b"].messages("a") == [b"1"]
    assert nodes.heard["b"].downs()[0] == LinkEvent.GREETS_AGAIN
    assert nodes.heard["a"].ups()[-1].cluster_id == CLUSTER_ID
    assert nodes.links["b"].connected() == {"a"}


@pytest.mark.parametrize("removed", "ab")
def test_a_removed_node_learns_which_map_removed_it(removed: str) -> None:
    """Whichever of the two has dialed."""
    (kept,) = set("ab") - {removed}
    nodes = Nodes(3)
    nodes.known = {removed: KnownMap(CLUSTER_ID, 4, frozenset("ab")), kept: KnownMap(CLUSTER_ID, 7, frozenset(kept))}
    nodes.start()
    nodes.run(500)
    assert ("removed", kept, 7) in nodes.heard[removed].events
    assert nodes.heard[kept].events == []
