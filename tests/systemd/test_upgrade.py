"""An installed gateway keeps its data through an upgrade, and on a volume.

In a cluster of one node, the client can only come from that node's own disk.
"""

import contextlib
import json
import re
import shutil

import pytest

from raftstore import __version__
from raftstore.members import LEVEL_MAX, LEVEL_SERVED
from raftstore.version import OLDEST_SUPPORTED
from tests.released.trees import unpack
from tests.systemd.machines import until
from tests.systemd.office import GUIDE
from tests.systemd.two_cards import GATEWAY_OPTIONS, TwoCards

RELEASED = "c71e050"  # the last release that kept its data in /etc, and whose unit had no reserve
INSTALL = "raftstore install /root/made/vpn-1.bundle"
PAGE = (GUIDE.parents[1] / "operate/upgrading.md").read_text()
UPGRADE, ROLL_BACK = re.findall(r"( +raftstore drain .*?) +raftstore status\n", PAGE, re.DOTALL)
HOLD_LEVEL = re.search(r"\[Service\]\n.*\n", PAGE)[0]


@pytest.fixture
def site(tmp_path):
    with contextlib.ExitStack() as stack:
        site = TwoCards(stack, tmp_path, gateways=1)
        site.power_on()
        yield site


@pytest.fixture
def released_site(tmp_path):
    """Three gateways with the last release. In place of a checkout, pip finds the new release's wheel."""
    with contextlib.ExitStack() as stack:
        site = TwoCards(stack, tmp_path, gateways=3)
        site.power_on()
        for machine in site.gateways:
            machine.type("rm -r /opt/raftstore; mv /opt/released /opt/raftstore")
            machine.write("/etc/pip.conf", "[global]\nno-index = 1\nfind-links = /wheels\n")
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


def restart_node(site, number, commands):
    """Type the manual's commands for this node, and wait until the cluster is whole and serves its client."""
    desk = site["vpn-1"]
    for_node = commands.replace("vpn-2", f"vpn-{number}").replace("10.0.0.2", f"10.0.0.{number}")
    for command in for_node.replace("./raftstore", "raftstore").splitlines():
        desk.type(command)
    site[f"vpn-{number}"].wait_state("active")
    until(lambda: desk.succeeds("raftstore status"), "the cluster is whole again")
    site.wait_for_packets()


def running_releases(machine):
    """Return the release that each node says it runs."""
    return [node["release"] for node in json.loads(machine.type("raftstore status -o json"))["nodes"]]


def protocol_level(machine):
    return json.loads(machine.type("raftstore config show -o json"))["settings"]["level"]


def test_a_cluster_of_the_last_release_is_upgraded_and_rolled_back_as_the_manual_says(released_site):
    site, desk = released_site, released_site["vpn-1"]
    hold = "/etc/systemd/system/raftstore@.service.d/override.conf"
    desk.type(f"""
        raftstore init made --host 10.0.0.1 --host 10.0.0.2 --host 10.0.0.3 {GATEWAY_OPTIONS}
        cd made
        for number in 1 2 3; do ssh 10.0.0.$number raftstore install - < vpn-$number.bundle; done
        raftstore bootstrap
    """)
    until(lambda: desk.succeeds("raftstore status"), "the cluster is whole")
    desk.type("raftstore wireguard add alice >alice.conf")
    site.client.start_wg_quick(desk.type("cat alice.conf"))
    site.wait_for_packets()
    assert running_releases(desk) == [OLDEST_SUPPORTED] * 3

    desk.write(hold, HOLD_LEVEL)
    desk.type("systemctl daemon-reload")
    restart_node(site, 1, UPGRADE)
    assert f"vpn-1 is held at level {LEVEL_SERVED}" in desk.type("raftstore status")
    for number in (2, 3):
        restart_node(site, number, UPGRADE)
    assert running_releases(desk) == [__version__] * 3
    assert protocol_level(desk) == LEVEL_SERVED

    site["vpn-2"].write("/opt/raftstore-new/pyvenv.cfg", "")  # An earlier rollback has left this.
    restart_node(site, 2, ROLL_BACK)
    assert running_releases(desk) == [__version__, OLDEST_SUPPORTED, __version__]

    restart_node(site, 2, UPGRADE)
    desk.type(f"rm {hold}; systemctl daemon-reload; systemctl restart raftstore@vpn-1")
    until(lambda: desk.succeeds("raftstore status"), "the cluster is whole again")
    until(lambda: protocol_level(desk) == LEVEL_MAX, "the cluster is at the highest level")
    site.wait_for_packets()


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
