"""The hello that opens a link: any bytes give a hello or a refusal, and each disagreement has its own reason."""

from collections.abc import Callable
from copy import deepcopy
from dataclasses import replace

import msgpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftstore.members import Hello, KnownMap
from raftstore.transport.hello import (
    LocalIdentity,
    Origin,
    Refusal,
    RefusalReason,
    decode_hello,
    decode_refusal,
    dials_first,
    encode_hello,
    encode_refusal,
    judge,
    replaces,
)
from raftstore.transport.tls import PeerName
from tests.support.constants import draw_constants_from

draw_constants_from("raftstore/transport/hello.py", "raftstore/protocol/codec.py")

OURS, THEIRS = "ab" * 16, "cd" * 16
LOCAL = LocalIdentity("test", "vpn-2", 22, 2)
HELLO = Hello("test", "vpn-1", 11, 1, "", 0, 1, 1, 4, 1)
VPN_1 = PeerName("test", "vpn-1")
FOUNDERS = ("vpn-1", "vpn-3")


def verdict(hello: Hello, known: KnownMap) -> Refusal | None:
    """The hello that vpn-2 sends while it has that map."""
    local = replace(LOCAL, known=lambda: known)
    return judge(hello, local, FOUNDERS, certified=PeerName("test", hello.node_id), dialed=None)


def test_a_hello_survives_the_wire() -> None:
    """Decoding returns what was encoded."""
    known = KnownMap(OURS, 7, frozenset(("vpn-2",)), 3)
    hello = replace(LOCAL, known=lambda: known, levels=(2, 4)).hello(9)
    assert decode_hello(encode_hello(hello)) == hello == Hello("test", "vpn-2", 22, 2, OURS, 7, 3, 2, 4, 9)


@pytest.mark.parametrize(
    ("hello", "certified", "dialed", "reason"),
    [
        (HELLO, VPN_1, None, None),
        (HELLO, None, None, None),
        (HELLO, VPN_1, "vpn-1", None),
        (HELLO._replace(node_id="vpn-3"), PeerName("test", "vpn-3"), None, None),
        (HELLO._replace(cluster="prod"), VPN_1, None, "WRONG_CLUSTER"),
        (HELLO, PeerName("prod", "vpn-1"), None, "WRONG_CLUSTER"),
        (HELLO, PeerName("test", "vpn-3"), None, "IDENTITY_MISMATCH"),
        (HELLO, VPN_1, "vpn-3", "IDENTITY_MISMATCH"),
        (HELLO._replace(node_id="vpn-2"), PeerName("test", "vpn-2"), None, "SELF_CONNECTION"),
        (HELLO._replace(node_id="vpn-2", incarnation=22), PeerName("test", "vpn-2"), None, "SELF_CONNECTION"),
    ],
)
def test_a_node_must_be_who_it_says_it_is(
    hello: Hello, certified: PeerName | None, dialed: str | None, reason: str | None
) -> None:
    """Each contradiction between hello, certificate and address has its own reason."""
    refusal = judge(hello, LOCAL, FOUNDERS, certified=certified, dialed=dialed)
    assert (refusal and refusal.reason) == reason


@pytest.mark.parametrize(
    ("node_id", "their_map", "our_map", "reason"),
    [
        # Neither node has a map yet, so the table in cluster.conf decides.
        ("vpn-1", ("", 0), ("", 0, ""), None),
        ("vpn-9", ("", 0), ("", 0, ""), "NOT_A_MEMBER"),
        # Only this node has no map. It cannot know whether the other one is a member.
        ("vpn-9", (OURS, 5), ("", 0, ""), None),
        # Only the other node has no map. Then the map decides, not cluster.conf.
        ("vpn-9", ("", 0), (OURS, 5, "vpn-2 vpn-9"), None),
        ("vpn-1", ("", 0), (OURS, 5, "vpn-2 vpn-9"), "NOT_A_MEMBER"),
        # Both have one.
        ("vpn-1", (OURS, 4), (OURS, 5, "vpn-1 vpn-2"), None),
        ("vpn-1", (OURS, 4), (OURS, 5, "vpn-2"), "REMOVED"),
        ("vpn-1", (OURS, 5), (OURS, 5, "vpn-2"), None),
        ("vpn-9", (OURS, 6), (OURS, 5, "vpn-2"), None),
        ("vpn-1", (THEIRS, 4), (OURS, 5, "vpn-1 vpn-2"), "OTHER_FOUNDING"),
        ("vpn-1", (THEIRS, 6), (OURS, 5, "vpn-2"), "OTHER_FOUNDING"),
    ],
)
def test_the_newer_map_decides_who_belongs_to_the_cluster(
    node_id: str, their_map: tuple[str, int], our_map: tuple[str, int, str], reason: str | None
) -> None:
    """A node is refused only if it definitely does not belong here. A newer map may name it."""
    cluster_id, version, members = our_map
    hello = HELLO._replace(node_id=node_id, cluster_id=their_map[0], map_version=their_map[1])
    refusal = verdict(hello, KnownMap(cluster_id, version, frozenset(members.split())))
    assert (refusal and refusal.reason) == reason
    assert refusal is None or refusal.number == (5 if reason == "REMOVED" else 0)
    assert refusal is None or node_id in refusal.detail


@pytest.mark.parametrize(
    ("theirs", "ours", "speaks", "who"),
    [
        ((4, 4), (5, 4), (1, 5), None),
        ((4, 4), (5, 5), (1, 5), None),  # It missed that the level was raised, and can speak the new one.
        ((4, 4), (5, 5), (1, 4), "vpn-1"),
        ((6, 6), (5, 5), (5, 6), "vpn-2"),
        ((4, 4), (5, 5), (5, 6), None),
        ((5, 3), (5, 3), (1, 4), None),
        ((5, 3), (5, 3), (1, 3), "vpn-1"),  # The level is about to rise to 4.
    ],
)
def test_both_releases_must_speak_the_level_of_the_newer_map(
    theirs: tuple[int, int], ours: tuple[int, int], speaks: tuple[int, int], who: str | None
) -> None:
    """The refusal names the node that needs another release. This node speaks the levels 1 to 5."""
    hello = HELLO._replace(cluster_id=OURS, map_version=theirs[0], level=theirs[1])
    hello = hello._replace(level_min=speaks[0], level_max=speaks[1])
    known = KnownMap(OURS, ours[0], frozenset(("vpn-1", "vpn-2")), ours[1])
    local = replace(LOCAL, known=lambda: known, levels=(1, 5))
    refusal = judge(hello, local, FOUNDERS, certified=VPN_1, dialed=None)
    assert (refusal and refusal.reason) == (RefusalReason.PROTOCOL_LEVEL if who else None)
    assert refusal is None or f"install a release on {who} that speaks level" in refusal.detail


def test_another_protocol_version_is_distinguished_from_garbage() -> None:
    """The refusal names the other version, even if the rest of the hello cannot be understood."""
    refusal = decode_hello(msgpack.packb(["raftstore", 2, {"all": "new"}]))
    assert isinstance(refusal, Refusal)
    assert refusal.reason is RefusalReason.PROTOCOL_VERSION
    assert "protocol version 2 and the other one 1" in refusal.detail


@pytest.mark.parametrize("field", Hello._fields)
def test_each_field_is_checked(field: str) -> None:
    """A field of the wrong type or shape is named."""
    numbers = {name for name in Hello._fields if type(getattr(HELLO, name)) is int}
    for value in (None, -1, 1 << 63, "", "a\nb", "x" * 200, [], b"bytes", 1.5):
        if (field in numbers and value == 1 << 63) or (field == "cluster_id" and value == ""):
            continue
        refusal = decode_hello(encode_hello(HELLO._replace(**{field: value})))
        assert refusal == Refusal(RefusalReason.MALFORMED_HELLO, f"the hello has an invalid value in its field {field}")


@pytest.mark.slow
@settings(max_examples=500, deadline=None, derandomize=True)
@given(st.binary(max_size=300))
def test_any_bytes_are_a_hello_or_a_refusal(payload: bytes) -> None:
    """Random bytes never raise."""
    assert isinstance(decode_hello(payload), Refusal)
    assert isinstance(decode_refusal(payload), Refusal)


@pytest.mark.slow
@settings(max_examples=500, deadline=None, derandomize=True)
@given(st.data())
def test_a_mutated_hello_never_raises(data: st.DataObject) -> None:
    """Replaces a part of a valid hello with random bytes."""
    good = encode_hello(HELLO)
    start = data.draw(st.integers(0, len(good)))
    stop = data.draw(st.integers(start, len(good)))
    heard = decode_hello(good[:start] + data.draw(st.binary(max_size=20)) + good[stop:])
    if isinstance(heard, Hello):
        assert isinstance(judge(heard, LOCAL, FOUNDERS, certified=VPN_1, dialed=None), Refusal | None)


def test_deeply_nested_bytes_are_refused() -> None:
    """Deeply nested arrays are refused without a stack overflow."""
    assert isinstance(decode_hello(b"\x91" * 4096), Refusal)


def test_a_refusal_is_truncated_and_made_printable() -> None:
    """Text from the peer can neither forge lines in our log nor fill it."""
    refusal = Refusal(RefusalReason.REMOVED, "a\nb\x1b[2J" + "x" * 10_000, 12)
    heard = decode_refusal(encode_refusal(refusal))
    assert (heard.reason, heard.number) == (RefusalReason.REMOVED, 12)
    assert heard.detail.isprintable()
    assert len(heard.detail) <= 400
    assert decode_refusal(msgpack.packb(["NEW_REASON", "why", 0])) == (RefusalReason.OTHER, "NEW_REASON: why", 0)
    assert decode_refusal(msgpack.packb(["REMOVED", "why", -1])).reason is RefusalReason.OTHER


def test_one_node_of_each_pair_dials_first() -> None:
    """Of two nodes exactly one dials immediately."""
    assert dials_first("vpn-1", "vpn-2")
    assert not dials_first("vpn-2", "vpn-1")


Rule = Callable[[Origin, Origin], bool]
Dial = tuple[str, int]  # who opens the connection, and the number that it gives it


class Crossing:
    """Nodes a and b while two connections between them are being opened. Each delivers what it sends in order."""

    def __init__(self, dials: tuple[Dial, Dial], rule: Rule) -> None:
        self.rule = rule
        self.current: dict[str, Dial | None] = {"a": None, "b": None}
        self.closed: set[tuple[str, Dial]] = set()  # which node has closed which connection
        # For each connection and receiver, what is in flight. The opener has sent its hello.
        self.coming = {(dial, node): ["hello"] if node != dial[0] else [] for dial in dials for node in "ab"}

    def deliver(self, dial: Dial, node: str) -> None:
        """Deliver the next event of a connection to a node, which acts as `PeerLinks` does."""
        other = "b" if node == "a" else "a"
        news = self.coming[dial, node].pop(0)
        if (node, dial) in self.closed:
            return
        if news == "end":
            self.close(dial, node)
            return
        former = self.current[node]
        if former is not None and not self.rule(Origin(1, *dial), Origin(1, *former)):
            self.close(dial, node)
            return
        if former is not None:
            self.close(former, node)
        self.current[node] = dial
        if news == "hello":
            self.coming[dial, other].append("answer")

    def close(self, dial: Dial, node: str) -> None:
        self.closed.add((node, dial))
        self.coming[dial, "b" if node == "a" else "a"].append("end")
        if self.current[node] == dial:
            self.current[node] = None


def endings(dials: tuple[Dial, Dial], rule: Rule) -> set[tuple[Dial | None, Dial | None]]:
    """Which connections a and b end up with, for every order in which the events can arrive."""
    found = set()
    waiting = [Crossing(dials, rule)]
    while waiting:
        crossing = waiting.pop()
        due = [key for key, news in crossing.coming.items() if news]
        if not due:
            found.add((crossing.current["a"], crossing.current["b"]))
        for dial, node in due:
            waiting.append(deepcopy(crossing))
            waiting[-1].deliver(dial, node)
    return found


@pytest.mark.parametrize(
    "dials", [(("a", 1), ("b", 1)), (("a", 1), ("b", 9)), (("b", 1), ("b", 2)), (("a", 1), ("a", 2))]
)
def test_two_crossing_connections_leave_one_in_any_order(dials: tuple[Dial, Dial]) -> None:
    """Both nodes keep the same connection, the one that the smaller id has opened, or else the later one."""
    kept = dials[0] if dials[1][0] == "b" and dials[0][0] == "a" else dials[1]
    assert endings(dials, replaces) == {(kept, kept)}
    assert (None, None) in endings(dials, lambda new, current: True), "the newest wins, and the nodes end both"


def test_a_new_process_wins() -> None:
    """This holds regardless of its number and of who opened the connection."""
    for opener in "ab":
        assert replaces(Origin(2, opener, 1), Origin(1, "a", 9))
    assert not replaces(Origin(1, "a", 9), Origin(1, "a", 9))


def test_members_with_old_snapshots_do_not_refuse_each_other() -> None:
    """vpn-1 was removed with version 12 and added again with version 20. Both nodes have that only in their logs."""
    both = frozenset(("vpn-1", "vpn-2"))
    known = {"vpn-1": KnownMap(OURS, 6, both, 1, 24), "vpn-2": KnownMap(OURS, 12, both, 1, 24)}
    hello = LocalIdentity("test", "vpn-1", 11, 1, known=lambda: known["vpn-1"]).hello(1)
    assert hello.map_version == 24
    assert verdict(hello, known["vpn-2"]) is None
    lagging = KnownMap(OURS, 12, frozenset(("vpn-2", "vpn-3")), 1, 12)
    assert verdict(hello, lagging) is None, "the log of vpn-1 has a newer map, which may name it"


def test_the_hello_of_data_format_1_is_malformed() -> None:
    """It has the same version as ours, and other fields."""
    refusal = decode_hello(msgpack.packb(["raftstore", 1, "vpn", "vpn-2", 7, "ab12", False, 1]))
    assert refusal == Refusal(RefusalReason.MALFORMED_HELLO, "the hello has 8 fields instead of 12")
