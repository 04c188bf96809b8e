"""An installed gateway keeps its data through an upgrade, and on a volume.

Each cluster has one node, so the client can only come from that node's own disk.
"""

import contextlib
import shutil

import pytest

from tests.released.trees import unpack
from tests.systemd.machines import until
from tests.systemd.two_cards import GATEWAY_OPTIONS, TwoCards

RELEASED = "c71e050"  # the last release that kept its data in /etc, and whose unit had no reserve
INSTALL = "raftstore install /root/made/vpn-1.bundle"


@pytest.fixture
def site(tmp_path):
    with contextlib.ExitStack() as stack:
        site = TwoCards(stack, tmp_path, gateways=1)
        site.power_on()
        yield site


def install_with_client(site):
    machine = site["vpn-1"]
    machine.type(f"""
        raftstore init made --nodes 1 --host 10.0.0.1 {GATEWAY_OPTIONS}
        {INSTALL}
        raftstore bootstrap
    """)
    machine.wait_state("active")
    machine.type("raftstore wireguard add alice >alice.conf")
    site.client.start_wg_quick(machine.type("cat alice.conf"))
    site.wait_for_packets()


def test_an_installation_of_an_earlier_release_is_upgraded(site, tmp_path_factory):
    machine = site["vpn-1"]
    [package] = machine.path("/opt/raftstore/lib").glob("python*/site-packages/raftstore")
    in_machine = f"/{package.relative_to(machine.root)}"
    machine.type(f"rm -r {in_machine}")
    shutil.copytree(unpack(RELEASED, tmp_path_factory.mktemp("released")).path / "raftstore", package)
    install_with_client(site)
    assert machine.of_unit("Nice") == "0", "This is not the released unit."
    identity = machine.type("cat /etc/raftstore/data/vpn-1/identity")

    machine.type(f"""
        systemctl stop {machine.unit}
        rm -r {in_machine}
        /opt/raftstore/bin/pip install --quiet --no-index --no-deps --no-compile --force-reinstall /wheels/raftstore-*
        {INSTALL}
    """)
    machine.wait_state("active")
    site.wait_for_packets()
    assert machine.type("cat /etc/raftstore/data/vpn-1/identity") == identity
    assert machine.succeeds("test ! -L /etc/raftstore/data -a ! -e /var/lib/raftstore/vpn-1")
    assert "/etc/raftstore/data/vpn-1" in machine.of_unit("RequiresMountsFor").split()

    pid = machine.of_unit("MainPID")
    assert int(machine.type(f"ps -o ni= -p {pid}")) == int(machine.of_unit("Nice")) < 0
    machine.type(f"systemctl reload {machine.unit}")
    until(lambda: "SIGHUP" in machine.journal(), "the node gets the signal")
    site.wait_for_packets()
    assert (machine.of_unit("MainPID"), machine.of_unit("ActiveState")) == (pid, "active")


def test_the_unit_waits_for_its_volume_and_stays_down_on_a_copy(site):
    machine = site["vpn-1"]
    install_with_client(site)
    machine.type(f"""
        systemctl stop {machine.unit}
        mv /var/lib/raftstore /srv/volume
        cp -a /srv/volume /srv/copy
        echo '/srv/volume /var/lib/raftstore none bind,nofail,noauto' >>/etc/fstab
        systemctl daemon-reload
        systemctl start {machine.unit}
    """)
    site.wait_for_packets()
    machine.type("mount --bind /srv/copy /var/lib/raftstore")
    machine.wait_state("failed")
    assert "DIRECTORY_COPIED" in machine.journal() and machine.of_unit("ExecMainStatus") == "1"
    assert not machine.succeeds(f"systemctl start {machine.unit}")
    machine.type(f"umount /var/lib/raftstore; systemctl start {machine.unit}")
    site.wait_for_packets()
