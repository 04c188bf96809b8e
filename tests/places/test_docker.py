"""Follows "With Docker" in docs/operate/containers.md on three real engines.

The tests cover a download through a kill, the cron jobs, the fallback, `uninstall`, and the firewall advice for Docker
and ufw.

`.ci/deep docker` runs them. It unpacks Debian 13's Docker and builds a base image into ~/.cache/raftstore. If no
container can run, that step fails and says why.
"""

import os
import re
import shutil

import pytest

from raftstore.system.programs import which
from raftstore.testing.devices import make_device
from raftstore.testing.waiting import wait_until
from tests.places import base_image
from tests.places.docker_site import CHECKOUT, DockerHosts, make_base
from tests.places.podman_site import IS_HEALTHY, PATIENCE_S, blocks
from tests.support.python_copy import PREFIX
from tests.wireguard.documented import ROOT
from tests.wireguard.rig import sh

pytestmark = [pytest.mark.real_clock, pytest.mark.timeout(1_800)]

PROGRAMS = ("dpkg-scanpackages", "iptables", "mmdebstrap", "runc", "systemd-analyze", "ufw", "wg-quick", "wireguard-go")
PAGE = (ROOT / "docs/operate/containers.md").read_text()
INIT, _, _, ADD_LAPTOP, _, MOVE = blocks("first-vpn.md", "Set up")
GATEWAYS, WITNESS, FORWARD, START = blocks("containers.md", "With Docker")
BUILD = GATEWAYS.splitlines()[1]
ROUTER = "10.0.0.254"
GATE = "{ tc filter show dev eth0 ingress; ls /sys/fs/bpf; } | grep raftstore"
[INSTALL] = blocks("deploy.md", "Install raftstore")
INSTALL_RAFTSTORE = f"""
    tar --extract --file /run/shared/base.tar --directory / ./{PREFIX}
    export PIP_NO_INDEX=1 PIP_FIND_LINKS=/run/shared/wheels
    cd {CHECKOUT}
    {INSTALL}
    cd
"""


@pytest.fixture
def site(stack, tmp_path):
    """Machines whose engines can run a container. vpn-1 has the base image."""
    if missing := [program for program in PROGRAMS if which(program) is None]:
        pytest.skip(f"not installed: {', '.join(missing)}")
    if os.geteuid() != 0:
        pytest.skip("Docker needs root for this")
    stack.callback(shutil.rmtree, tmp_path)
    base = make_base(tmp_path)
    made = DockerHosts(stack, tmp_path)
    if why := made.why_no_engines():
        pytest.skip(f"Docker does not start on this machine: {why}")
    made.type("vpn-1", f"docker import {base_image.SETTINGS} /run/shared/{base.name} {base_image.NAME}")
    trial = made.attempt("vpn-1", f"docker run --rm --pull never {base_image.NAME} true")
    if trial.returncode:
        pytest.skip(f"Docker cannot run a container on this machine: {trial.stderr}")
    return made


def test_a_vpn_with_docker_is_set_up_and_maintained_as_the_manual_says(site):
    """The steps share one cluster, because setting it up takes longer than most of them."""
    build(site)
    set_up(site)
    kill_the_serving_container(site)
    run_the_cron_jobs(site)
    recreate_the_containers(site)
    correct_the_wrong_file(site)
    fall_back_to_a_plain_server(site)
    uninstall(site)
    follow_the_firewall_advice(site)


def in_gw(site, commands):
    return site.type("vpn-1", f"cd gw\n{commands}")


def compose(site, name, commands):
    return site.type(name, f"cd /srv/raftstore\n{commands}")


def commands_to(purpose):
    """Return the commands in this row of the page's table."""
    [row] = re.findall(rf"^\| {re.escape(purpose)} \|.*docker compose.*", PAGE, re.MULTILINE)
    return "\n".join(re.findall("`((?:docker|chown) .*?)`", row))


def running(site, name):
    return site.type(name, "docker ps --format '{{.Names}}'").split()


def wait_until_healthy(site):
    site.repeat("vpn-1", f"cd gw\n{IS_HEALTHY}")


def start_download(site, device):
    configuration = in_gw(site, "cat laptop.conf")
    device.connect(configuration)
    wait_until(lambda: "1 received" in sh(site.client, f"ping -c 1 -W 1 {ROUTER} || true"), within_s=PATIENCE_S)
    return site.download(re.search("Address = ([0-9.]*)", configuration)[1], ROUTER)


def client_downloads(site):
    """The client is new, so it starts a handshake at once."""
    device = make_device(site.client)
    start_download(site, device)
    device.remove()


def build(site):
    """One machine builds, and the others get a copy of its image."""
    site.type("vpn-1", f"cd {CHECKOUT}; {BUILD}; docker save --output /run/shared/image.tar raftstore")
    for name in ("vpn-2", "witness"):
        site.type(name, "docker load --input /run/shared/image.tar")
    for block in (GATEWAYS, WITNESS):
        site.follow(block.replace(BUILD, ""), CHECKOUT)


def set_up(site):
    site.follow(FORWARD)
    site.type("vpn-1", INSTALL_RAFTSTORE + INIT + START)
    wait_until_healthy(site)
    in_gw(site, ADD_LAPTOP)
    assert "CAP_NET_ADMIN, CAP_NET_RAW, CAP_BPF" in compose(site, "vpn-2", commands_to("check the machine"))
    for name in site.hosts:
        site.repeat(name, "docker ps | grep '(healthy)'")


def kill_the_serving_container(site):
    site.repeat("vpn-1", f"cd gw\n{MOVE}")
    device = make_device(site.client)
    download = start_download(site, device)
    compose(site, "vpn-2", "docker compose kill")
    download.reader.settimeout(PATIENCE_S)
    download.go_on()
    assert running(site, "vpn-2") == []
    assert "raftstore-vpn-2" in site.type("vpn-2", GATE), "the gate has died with the container"
    compose(site, "vpn-2", commands_to("use a new bundle or image"))
    wait_until_healthy(site)
    download.go_on()
    device.remove()


def run_the_cron_jobs(site):
    """The first job prints what cron would mail, and the second one prints whether it would call its URL."""
    command = re.search("^    (docker exec .*)", PAGE, re.MULTILINE)[1]
    jobs = re.findall(r"\* \* root (.*)", (ROOT / "docs/run/first-vpn.md").read_text())
    mail, push = (job.replace("/usr/local/bin/raftstore", command).replace("curl", "echo") for job in jobs)
    at_witness = mail.replace("raftstore-gateway-1", "raftstore-node-1")
    assert site.type("vpn-2", mail) == site.type("witness", at_witness) == ""
    assert "URL" in site.type("vpn-2", push)

    compose(site, "witness", "docker compose stop")
    assert running(site, "witness") == []
    site.repeat("vpn-2", f"({mail}) | grep witness")
    assert site.attempt("vpn-2", push).stdout == ""
    assert "is not running" in site.type("witness", at_witness)
    compose(site, "witness", "docker compose up --detach")
    wait_until_healthy(site)


def recreate_the_containers(site):
    """An empty node would join too, so a file in the volume shows that it is the same one."""
    for name, service in (("vpn-2", "gateway"), ("witness", "node")):
        compose(site, name, f"docker compose exec {service} touch /var/lib/raftstore/mark; docker compose down")
        assert site.type(name, "docker ps --all --quiet") == ""
        compose(site, name, "docker compose up --detach")
        assert running(site, name) == [f"raftstore-{service}-1"]
        compose(site, name, f"docker compose exec {service} rm /var/lib/raftstore/mark")
        wait_until_healthy(site)


def correct_the_wrong_file(site):
    """The gateway's container keeps running beside the wrong one. The witness is new, and has only ever run as root."""
    remove, change_the_owner = commands_to("correct the wrong role's file").splitlines()
    compose(site, "vpn-2", f"cp {CHECKOUT}/deploy/compose.node.yaml compose.yaml; docker compose up --detach")
    site.repeat("vpn-2", "docker logs raftstore-node-1 2>&1 | grep 'stays down'")
    compose(site, "vpn-2", f"{remove}; cp {CHECKOUT}/deploy/compose.gateway.yaml compose.yaml")
    assert running(site, "vpn-2") == []
    compose(site, "vpn-2", "docker compose up --detach")
    wait_until_healthy(site)

    compose(site, "witness", "docker compose down --volumes; chown 0 node.bundle")
    compose(site, "witness", f"cp {CHECKOUT}/deploy/compose.gateway.yaml compose.yaml; docker compose up --detach")
    wait_until_healthy(site)
    compose(site, "witness", f"{remove}; cp {CHECKOUT}/deploy/compose.node.yaml compose.yaml")
    compose(site, "witness", "chown 1000 node.bundle; docker compose up --detach")
    site.repeat("witness", "docker logs raftstore-node-1 2>&1 | grep 'Permission denied'")
    compose(site, "witness", f"{remove}; {change_the_owner}; docker compose up --detach")
    wait_until_healthy(site)


def fall_back_to_a_plain_server(site):
    fall_back, come_back = blocks("containers.md", "Fall back with Docker")
    for name in ("vpn-2", "witness"):
        sh(site.router, f"ip link set {name} nomaster")
        compose(site, name, "docker compose kill")
    site.follow(fall_back)
    client_downloads(site)

    site.follow(come_back)
    for name in ("vpn-2", "witness"):
        sh(site.router, f"ip link set {name} master eth0")
        compose(site, name, "docker compose start")
    wait_until_healthy(site)
    client_downloads(site)


def uninstall(site):
    refused = site.attempt("vpn-1", "raftstore uninstall")
    assert refused.returncode and "The gate of vpn-1 stays" in refused.stderr
    refused = site.attempt("vpn-1", "cd /srv/raftstore; docker compose run --rm gateway uninstall")
    assert refused.returncode and "vpn-1 is running" in refused.stderr

    compose(site, "vpn-1", commands_to("uninstall the node"))
    assert site.attempt("vpn-1", GATE).stdout == ""
    assert "nothing was changed" in site.type("vpn-1", "raftstore uninstall")
    compose(site, "witness", commands_to("uninstall the node").replace("gateway", "node"))
    assert running(site, "vpn-1") == running(site, "witness") == []


def follow_the_firewall_advice(site):
    """The gateway is that of a new cluster with NAT, whose advice has a rule for the connection state."""

    def advice():
        examined = site.attempt("vpn-1", "cd /srv/raftstore; docker compose run --rm gateway doctor")
        assert "firewall" in examined.stdout, examined.stdout + examined.stderr
        return re.findall("`((?:nft|ip6?tables|ufw) .*?)`", " ".join(examined.stdout.split()))

    site.type("vpn-1", f"rm -r gw\n{INIT.replace('--endpoint', '--masquerade --endpoint')}")
    compose(site, "vpn-1", "docker compose down --volumes; cp /root/gw/vpn-1.bundle node.bundle")
    for firewall, beginning in [("", "iptables -I DOCKER-USER "), ("mkdir /var/lib/ufw; ufw --force enable", "ufw ")]:
        site.type("vpn-1", f"iptables -F DOCKER-USER\n{firewall}")
        commands = advice()
        assert commands and all(command.startswith(beginning) for command in commands), commands
        site.type("vpn-1", "\n".join(commands))
        assert advice() == []
        assert "-A FORWARD -j DOCKER-USER" in site.type("vpn-1", "iptables -S FORWARD")
