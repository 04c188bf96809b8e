"""Builds the image, and follows docs/run/containers.md and the procedures of other pages with Podman."""

import os
import re
import shutil

import pytest

from raftstore.system.programs import which
from raftstore.testing.devices import make_device
from raftstore.testing.waiting import wait_until
from tests.places.podman_site import GATEWAY, PATIENCE_S, WITNESS, Builder, Site, blocks, removing_cgroups
from tests.wireguard.documented import ROOT
from tests.wireguard.rig import sh

pytestmark = [pytest.mark.real_clock, pytest.mark.timeout(1_200)]

INIT, START, _, ADD_LAPTOP, _, MOVE = blocks("first-vpn.md", "Set up")
SECRET = re.search(r"^    (--secret .*)", (ROOT / "docs/run/containers.md").read_text(), re.MULTILINE)[1]
ROUTER = "10.0.0.254"
STATE = "podman inspect --format '{{.State.Status}} {{.RestartCount}} {{.State.ExitCode}}' raftstore"


@pytest.fixture(scope="module")
def images(tmp_path_factory):
    """Build the image, and return the store that has it."""
    if missing := [program for program in ("podman", "runc", "mmdebstrap", "jq") if which(program) is None]:
        pytest.skip(f"not installed: {', '.join(missing)}")
    if os.geteuid() != 0:
        pytest.skip("Podman needs root for this")
    directory = tmp_path_factory.mktemp("images")
    try:
        with removing_cgroups():
            builder = Builder(directory)
            if why := builder.why_no_containers():
                pytest.skip(f"Podman cannot run a container on this machine: {why}")
            builder.build()
            yield builder.store
    finally:
        shutil.rmtree(directory)


@pytest.fixture
def site(images, stack, tmp_path):
    stack.callback(shutil.rmtree, tmp_path)
    made = Site(stack, tmp_path, images)
    made.type("vpn-1", INIT)
    return made


def in_gw(site, commands):
    return site.type("vpn-1", f"cd gw\n{commands}")


def wait_until_healthy(site):
    site.repeat("vpn-1", "raftstore status")


def connect(site, device, file):
    """Connect the client with a file from vpn-1, and return its address."""
    configuration = site.type("vpn-1", f"cat {file}")
    device.connect(configuration)
    wait_until(lambda: "1 received" in sh(site.client, f"ping -c 1 -W 1 {ROUTER} || true"), within_s=PATIENCE_S)
    return re.search("Address = ([0-9.]*)", configuration)[1]


def test_a_vpn_in_containers_is_set_up_and_maintained_as_the_manual_says(site):
    """The steps share one cluster, because setting it up takes longer than most of them."""
    set_up(site)
    kill_the_serving_container(site)
    try_files_that_would_be_lost(site)
    serve_the_page(site)
    renew_the_certificates(site)
    recover_from_one_survivor(site)
    replace_a_key_and_restore_a_backup(site)
    site.type("witness", "raftstore uninstall; ! test -e /etc/systemd/system/raftstore@witness.service")
    assert site.type("witness", STATE).split()[::2] == ["exited", "0"]


def set_up(site):
    site.type("witness", WITNESS)
    for name in ("vpn-1", "vpn-2"):
        site.type(name, GATEWAY)
    in_gw(site, START + ADD_LAPTOP)
    site.repeat("vpn-1", f"cd gw\n{MOVE}")
    wait_until_healthy(site)
    site.repeat("witness", "raftstore status")
    assert "systemctl start" in site.attempt("vpn-1", "raftstore run --node vpn-1").stderr
    for name in site.hosts:
        site.type(name, "podman healthcheck run raftstore")
    user, *capabilities = site.type(
        "witness", "podman exec raftstore sh -c 'id -u; grep CapEff /proc/1/status'"
    ).split()
    assert user != "0" and capabilities == ["CapEff:", "0" * 16]


def kill_the_serving_container(site):
    device = make_device(site.client)
    download = site.download(connect(site, device, "gw/laptop.conf"), ROUTER)
    site.type("vpn-2", "podman kill raftstore")
    download.reader.settimeout(PATIENCE_S)
    download.go_on()
    assert "raftstore-vpn-2" in site.type("vpn-2", "ls /sys/fs/bpf"), "the gate has died with the container"
    examined = site.attempt("vpn-2", "raftstore doctor")
    assert "CAP_NET_ADMIN, CAP_NET_RAW, CAP_BPF" in examined.stdout, examined.stdout + examined.stderr
    assert "/proc/sys/net is writable" in examined.stdout

    site.type("vpn-2", f"podman rm raftstore\n{GATEWAY}systemctl restart raftstore@vpn-2")
    wait_until_healthy(site)
    download.go_on()
    device.remove()


def try_files_that_would_be_lost(site):
    show = "raftstore wireguard show laptop --config /root/gw/cluster.conf"
    before = site.type("vpn-1", show)
    for directory, file in [("/root", "/tmp/a"), ("/tmp", "a"), ("/root", "/run/a"), ("/root", "../dev/a")]:
        new_key = f"raftstore wireguard set laptop --new-key --file {file} --config /root/gw/cluster.conf"
        refused = site.attempt("vpn-1", f"cd {directory}; {new_key}")
        assert refused.returncode and re.search("[Rr]ead-only|cannot reach", refused.stderr), refused.stderr
    assert site.type("vpn-1", show) == before

    save = "raftstore snapshot save --config /root/gw/cluster.conf"
    site.type("vpn-1", f"mkdir /var/log/backups; cd /var/log/backups; {save} a.snap; test -s a.snap")
    site.type("vpn-1", f"set -o pipefail; {save} - | ssh 10.0.0.2 raftstore snapshot inspect -")
    assert site.type("vpn-1", "echo unread | { raftstore --version >/dev/null; cat; }") == "unread\n"


def serve_the_page(site):
    command = re.search(r"ssh .* (raftstore page .*)", (ROOT / "docs/run/maintain.md").read_text())[1]
    site.type("vpn-1", f"{command} >url 2>&1 & echo $! >pid")
    site.repeat("vpn-1", 'curl --fail "$(grep ^http url)"')
    site.type("vpn-1", "kill $(cat pid)")
    site.repeat("vpn-1", "test $(podman ps --all --quiet | wc -l) = 1")


def renew_the_certificates(site):
    """The witness is the node whose files do not belong to root."""
    started = "podman inspect --format '{{.State.StartedAt}}' raftstore"
    before = site.type("witness", started)
    in_gw(site, "raftstore cert renew --all; ssh 10.0.0.9 raftstore install - < witness.bundle")
    assert site.type("witness", "podman exec raftstore cat /etc/raftstore/witness.pem") == in_gw(
        site, "cat witness.pem"
    )
    assert site.type("witness", started) == before


def recover_from_one_survivor(site):
    on_survivor, *on_others = blocks("trouble.md", "Recover from one survivor")
    for name in ("vpn-2", "witness"):
        site.type(name, f"systemctl stop raftstore@{name}")
    in_gw(site, on_survivor)
    for name, commands in zip(("vpn-2", "witness"), on_others, strict=True):
        site.type(name, commands)
    wait_until_healthy(site)


def replace_a_key_and_restore_a_backup(site):
    [new_key], [back_up], [restore] = (blocks("maintain.md", each) for each in ("Manage clients", "Back up", "Restore"))
    in_gw(site, "raftstore wireguard add phone --qr")
    site.type("vpn-1", new_key + back_up)
    for name in site.hosts:
        site.type(name, f"systemctl stop raftstore@{name}; rm -r /etc/raftstore/* /var/lib/raftstore/*")
    site.type("vpn-1", "rm -r gw")
    refused = site.attempt("vpn-1", "raftstore snapshot restore monday.snap --node vpn-1")
    assert refused.returncode and "no node is installed" in refused.stderr
    site.type("vpn-1", restore)
    wait_until_healthy(site)
    connect(site, make_device(site.client), "phone.conf")


def test_a_node_from_a_secret_restarts_after_a_kill_and_stays_down_after_a_final_exit(site):
    site.type("vpn-1", "cat gw/witness.bundle | ssh 10.0.0.9 podman secret create bundle -")
    site.type(
        "witness", "podman run --rm --network host --secret bundle localhost/raftstore config check --node witness"
    )
    create = re.sub(r"--user .*\n.*/var/lib/raftstore", SECRET, WITNESS[WITNESS.index("podman create") :])
    site.type("witness", f"{create}podman start raftstore")
    site.repeat("witness", "podman healthcheck run raftstore")
    refused = site.attempt("vpn-1", "ssh 10.0.0.9 raftstore install - < gw/witness.bundle")
    assert refused.returncode and "mounts /etc/raftstore" in refused.stderr

    # The kill comes from the host, because `podman exec` can hang if its container restarts meanwhile.
    site.type("witness", "kill -KILL $(podman top raftstore hpid args | awk '/raftstore run/ {print $1}')")
    site.repeat("witness", f"{STATE} | grep 'running 1'; podman healthcheck run raftstore")

    site.type("witness", "podman exec raftstore mv /var/lib/raftstore/witness /var/lib/raftstore/moved")
    site.repeat("witness", "podman logs raftstore 2>&1 | grep 'status 1, and stays down'")
    assert site.attempt("witness", "podman healthcheck run raftstore").stdout == "unhealthy\n"
    assert site.type("witness", STATE).split()[:2] == ["running", "1"]
    site.type("witness", "podman stop raftstore")
    assert site.type("witness", STATE).split()[::2] == ["exited", "1"]  # After the timeout it would be 137.
    examined = site.attempt("witness", "raftstore doctor")
    assert "this machine is witness" in examined.stdout, examined.stdout + examined.stderr
