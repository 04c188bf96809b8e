"""Who can tell a node that its cluster was replaced, and who cannot."""

from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from raftstore.members import KnownMap
from raftstore.members.lineage import is_successor, successor_id
from raftstore.protocol.codec import FrameType
from raftstore.storage.converted import as_converted
from raftstore.testing.waiting import until
from raftstore.transport.certs import issue_client, issue_node
from raftstore.transport.counters import LinkEvent
from raftstore.transport.hello import Refusal, RefusalReason, encode_refusal
from raftstore.transport.revocations import revoked_path
from tests.support.links import CLUSTER, Peer, Pki, Stranger, make, running

Run = Callable[[Callable[[], Awaitable[None]]], None]

FIRST = "0123456789abcdef" * 2
SECOND = successor_id(FIRST, "a" * 32)
SIBLING = successor_id(FIRST, "b" * 32)
THIRD = successor_id(SECOND, "c" * 32)
TOLD = Refusal(RefusalReason.REPLACED, f"cluster {FIRST} is replaced")
BOTH_WAYS = pytest.mark.parametrize(("old_id", "new_id"), ["ab", "ba"])  # Only a dials.


def member(pki: Pki | None, node_id: str, cluster_id: str, *, has_led: bool = True) -> Peer:
    return make(pki, node_id, "ab", known=lambda: KnownMap(cluster_id, 2, frozenset("ab"), has_led=has_led))


def refusals(*peers: Peer) -> int:
    return sum(peer.links.counters[LinkEvent.REFUSED_BY_PEER] for peer in peers)


def test_an_id_names_the_two_clusters_before_it() -> None:
    ids = (FIRST, SECOND, SIBLING, THIRD, "")
    found = {(new, old) for new in ids for old in ids if is_successor(new, of=old)}
    assert found == {(SECOND, FIRST), (SIBLING, FIRST), (THIRD, SECOND), (THIRD, FIRST)}
    assert len(THIRD) == len(FIRST)
    assert is_successor(as_converted(SECOND), of=as_converted(FIRST))


@BOTH_WAYS
@pytest.mark.parametrize("successor", [SECOND, THIRD])
def test_a_node_of_the_old_cluster_is_notified_whichever_side_dials(
    run: Run, pki: Pki, old_id: str, new_id: str, successor: str
) -> None:
    """The old cluster has had a leader too, which does not affect its successor."""

    async def main() -> None:
        old, new = member(pki, old_id, FIRST), member(pki, new_id, successor)
        async with running(old, new):
            await until(lambda: len(old.handler.events) >= 2)
            assert set(old.handler.events) == {("replaced", new_id, None)}
            assert new.handler.events == []

    run(main)


@BOTH_WAYS
@pytest.mark.parametrize(
    ("own", "other", "has_led", "has_certificates"),
    [(FIRST, SECOND, False, True), (SECOND, SIBLING, True, True), (FIRST, SECOND, True, False)],
    ids=["never led", "restored from the same cluster", "insecure"],
)
def test_other_clusters_are_only_refused(
    run: Run, pki: Pki, old_id: str, new_id: str, own: str, other: str, has_led: bool, has_certificates: bool
) -> None:
    async def main() -> None:
        used = pki if has_certificates else None
        old, new = member(used, old_id, own), member(used, new_id, other, has_led=has_led)
        async with running(old, new):
            await until(lambda: refusals(old, new) >= 3)
            assert old.handler.events == new.handler.events == []

    run(main)


@pytest.mark.parametrize(
    "caller", ["node", "revoked node", "operator", "other authority", "other name", "other id", "released node"]
)
def test_only_a_valid_certificate_of_a_node_is_trusted(run: Run, tmp_path: Path, caller: str) -> None:
    """Each caller sends a hello as a node of the successor, and then its refusal without waiting for an answer."""
    pki = Pki(tmp_path / "ours")
    files = pki.node("a")
    refusal = TOLD
    match caller:
        case "revoked node":
            revoked_path(Path(files.ca)).write_text("a\n")
        case "operator":
            files = pki.put("a", issue_client(pki.ca, CLUSTER, "a", role="operator"))
        case "other authority":
            files = Pki(tmp_path / "theirs").node("a")
        case "other name":
            files = pki.put("a", issue_node(pki.ca, "prod", "a"))
        case "other id":
            refusal = TOLD._replace(detail=f"cluster {SIBLING} is replaced")
        case "released node":
            refusal = TOLD._replace(reason=RefusalReason.OTHER_FOUNDING)

    async def main() -> None:
        old = member(pki, "b", FIRST)
        async with running(old):
            stranger = await Stranger.connect(old.bound, files)
            stranger.hello("a", cluster_id=SECOND, map_version=2)
            stranger.write(FrameType.REFUSE, encode_refusal(refusal))
            await stranger.ended()
            await stranger.close()
            assert old.handler.events == ([("replaced", "a", None)] if caller == "node" else [])

    run(main)


def test_a_connection_that_was_asked_back_never_opens(run: Run, pki: Pki) -> None:
    """Not even if the caller sends another hello, as a member."""

    async def main() -> None:
        old = member(pki, "b", FIRST)
        async with running(old):
            stranger = await Stranger.connect(old.bound, pki.node("a"))
            stranger.hello("a", cluster_id=SECOND, map_version=2)
            stranger.hello("a", cluster_id=FIRST, map_version=2)
            await stranger.ended()
            await stranger.close()
            assert old.handler.events == [] and old.links.counters[LinkEvent.BAD_FRAME] == 1

    run(main)
