import pytest

from jepsen_like.tunnel.user import why_no_laboratory
from tests.wireguard.probe.plain_server import PlainServer


@pytest.fixture(scope="module")
def running_server():
    if why := why_no_laboratory():
        pytest.skip(why)
    made = PlainServer()
    yield made
    made.close()


@pytest.fixture
def server(running_server):
    """A WireGuard server without packet filters. The tests of a file share it, and each adds its own client."""
    yield running_server
    running_server.host.run("nft", "flush", "ruleset")
