import contextlib

import pytest

from jepsen_like.tunnel.user import why_no_laboratory
from tests.wireguard.rig import GatewayRig


@contextlib.contextmanager
def made_site(directory, gateways):
    if why := why_no_laboratory():
        pytest.skip(why)
    with contextlib.ExitStack() as stack:
        yield GatewayRig(stack, directory, gateways)


@pytest.fixture
def site(tmp_path):
    """Two running gateways, each with an IPv4 and an IPv6 virtual IP."""
    with made_site(tmp_path, 2) as made:
        for gateway in made.gateways:
            gateway.start()
            gateway.run(gateway.add_ipv6())
        yield made


@pytest.fixture
def lone(tmp_path):
    """A site whose only gateway has not been started. Its machine does not route."""
    with made_site(tmp_path, 1) as made:
        made.first.sh("cd /proc/sys/net; echo 0 > ipv4/ip_forward; echo 0 > ipv6/conf/all/forwarding")
        yield made
