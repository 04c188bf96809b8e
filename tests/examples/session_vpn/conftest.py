import os
import shutil

import pytest

from jepsen_like.cluster.namespaces import why_no_namespaces


@pytest.fixture
def tun_devices():
    """Skip the test unless it can create TUN devices in network namespaces."""
    if os.geteuid() != 0 or not all(map(shutil.which, ("ip", "unshare", "nsenter"))):
        pytest.skip("install iproute2 and util-linux, and run this as root")
    if why := why_no_namespaces():
        pytest.skip(why)
    if not os.access("/dev/net/tun", os.W_OK):
        pytest.skip("this machine has no /dev/net/tun")
