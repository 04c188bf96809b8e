"""An open link ends with the certificate that opened it, and a renewed certificate replaces the links in time."""

import time
from types import SimpleNamespace

from raftstore.testing.waiting import until
from raftstore.transport import open_chains
from raftstore.transport.certs import LEAF_LIFE, create_ca, issue_node, write_certificates
from raftstore.transport.counters import LinkEvent
from raftstore.transport.tls import TlsFiles
from tests.support.links import CLUSTER, Pki, linked, make, running


def trusting(pki, node_id, *cas):
    """Write a ca.pem for this node alone, and return the node's files."""
    own = pki.node(node_id)
    path = pki.directory / f"ca-of-{node_id}.pem"
    write_certificates(path, [ca.certificates[0] for ca in cas])
    return TlsFiles(path, own.cert, own.key)


def presented(by, to):
    link = to.links.current.get(by.node_id)
    return link and link.tls.get_verified_chain()[0]


def test_a_link_closes_when_its_ca_is_retired(run, tmp_path):
    pki, new = Pki(tmp_path), create_ca(CLUSTER)
    pki.put("a", issue_node(new, CLUSTER, "a"))
    pki.put("c", issue_node(new, CLUSTER, "c"))

    async def main():
        a, b, c = (make(pki, name, "abc", files=trusting(pki, name, pki.ca, new)) for name in "abc")
        async with running(a, b, c):
            await linked(a, b)
            await linked(a, c)
            trusting(pki, "a", new)
            await until(a.handler.downs)
            await until(lambda: a.links.counters[LinkEvent.UNAUTHENTICATED_PEER], "b is refused from now on")
            assert (a.handler.downs(), a.links.connected()) == ([LinkEvent.CERTIFICATE_LAPSED], {"c"})

    run(main)


def test_a_link_closes_when_its_certificate_expires(run, tmp_path, monkeypatch):
    pki = Pki(tmp_path)

    async def main():
        a, b = (make(pki, name, "ab") for name in "ab")
        async with running(a, b):
            await linked(a, b)
            later = SimpleNamespace(time=lambda: time.time() + LEAF_LIFE.total_seconds() + 60)
            monkeypatch.setattr(open_chains, "time", later)
            await until(lambda: a.handler.downs() and b.handler.downs())
            assert LinkEvent.CERTIFICATE_LAPSED in a.handler.downs() + b.handler.downs()

    run(main)


def test_a_new_certificate_replaces_one_link_at_a_time(run, tmp_path):
    """The node in the middle dials one peer first, and is dialed first by the other."""
    pki = Pki(tmp_path)

    async def main():
        a, b, c = (make(pki, name, "abc") for name in "abc")
        async with running(a, b, c):
            await linked(a, b)
            await linked(b, c)
            old = presented(b, a)
            b.handler.events.clear()
            pki.put("b", issue_node(pki.ca, CLUSTER, "b"))
            await until(lambda: all(presented(b, peer) not in (None, old) for peer in (a, c)))
            assert b.handler.downs().count(LinkEvent.CERTIFICATE_RENEWED) == 2
            missing = set()
            for kind, peer_id, _ in b.handler.events:
                (missing.add if kind == "down" else missing.discard)(peer_id)
                assert len(missing) <= 1

    run(main)


def test_a_peer_that_refuses_the_new_certificate_keeps_its_link_until_it_accepts_it(run, tmp_path, caplog):
    pki, new = Pki(tmp_path), create_ca(CLUSTER)

    async def main():
        a = make(pki, "a", "ab", files=trusting(pki, "a", pki.ca, new))
        b = make(pki, "b", "ab", files=trusting(pki, "b", pki.ca))
        async with running(a, b):
            await linked(a, b)
            old = presented(a, b)
            pki.put("a", issue_node(new, CLUSTER, "a"))
            await until(lambda: "keeps its link with the old one" in caplog.text)
            assert a.handler.downs() == []
            trusting(pki, "b", pki.ca, new)
            await until(lambda: presented(a, b) not in (None, old))

    run(main)
