"""Open connections are checked again whenever the first of their certificates expires."""

import itertools
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest
from cryptography.hazmat.primitives.serialization import Encoding

from raftstore.transport import open_chains
from raftstore.transport.certs import create_ca
from raftstore.transport.open_chains import OpenChains

EXPIRED = "or its CA has expired"


@pytest.fixture
def certificates():
    """Three that expire one after the other."""
    now = datetime.now(UTC)
    return [create_ca("vpn", now=now + timedelta(days=days)).certificates[0] for days in range(3)]


@pytest.fixture
def go_to_end_of(monkeypatch):
    def go(certificate, beyond_s):
        now_s = certificate.not_valid_after_utc.timestamp() + beyond_s
        monkeypatch.setattr(open_chains, "time", SimpleNamespace(time=lambda: now_s))

    return go


def connection(*chain):
    """OpenSSL has checked the signatures of an open connection, so any certificates can stand for its chain."""
    return SimpleNamespace(get_verified_chain=lambda: [link.public_bytes(Encoding.DER) for link in chain])


@pytest.mark.parametrize("order", list(itertools.permutations(range(3))), ids=str)
def test_each_expiry_is_noticed_in_its_turn(certificates, go_to_end_of, order):
    chains = OpenChains(certificates)
    connections = [connection(certificates[number]) for number in order]
    for lapsed, certificate in enumerate(certificates):
        assert sum(chains.why_lapsed(each) == EXPIRED for each in connections) == lapsed
        go_to_end_of(certificate, beyond_s=0)
        assert not chains.take_expiry()
        go_to_end_of(certificate, beyond_s=1)
        assert chains.take_expiry()


@pytest.mark.parametrize("order", [(0, 1, 2), (1, 0, 2), (2, 1, 0)], ids=["leaf", "intermediate", "root"])
def test_a_chain_lapses_with_the_first_of_its_certificates(certificates, go_to_end_of, order):
    chains, opened = OpenChains(certificates), connection(*(certificates[number] for number in order))
    go_to_end_of(certificates[0], beyond_s=0)
    assert chains.why_lapsed(opened) is None
    go_to_end_of(certificates[0], beyond_s=1)
    assert chains.why_lapsed(opened) == EXPIRED
