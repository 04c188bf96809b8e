"""Builds the image, and follows docs/operate/containers.md and the procedures of other pages with Podman."""

import json
import os
import re
import shutil
from datetime import datetime

import pytest

from raftstore.system.programs import which
from raftstore.testing.devices import make_device
from raftstore.testing.waiting import wait_until
from raftstore.wireguard.clients.keys import new_key, public_key
from tests.places.podman_site import (
    GATEWAY,
    IS_HEALTHY,
    PATIENCE_S,
    WITNESS,
    Builder,
    PodmanHosts,
    blocks,
    removing_cgroups,
)
from tests.wireguard.documented import ROOT
from tests.wireguard.rig import sh

pytestmark = [pytest.mark.real_clock, pytest.mark.timeout(1_200)]

INIT, START, _, ADD_LAPTOP, _, MOVE = blocks("first-vpn.md", "Set up")
SECRET = re.search(r"^    (--secret .*\n.*)", (ROOT / "docs/operate/containers.md").read_text(), re.MULTILINE)[1]
START_OVER = re.search(r"    raftstore uninstall\n(    .*\n)+", (ROOT / "docs/operate/deploy.md").read_text())[0]
ADD_BOTO3 = re.search("`RUN (.*?boto3)`", (ROOT / "docs/operate/containers.md").read_text())[1]
RUN_ALONE = "unshare --net podman run --rm --network host"
ROUTER = "10.0.0.254"
STATE = "podman inspect --format '{{.State.Status}} {{.RestartCount}} {{.State.ExitCode}}' raftstore"
GATE = "{ tc filter show dev eth0 ingress; ls /sys/fs/bpf; } | grep raftstore"
SERVER_KEY, PHONE_KEY = new_key(), new_key()
OLD_SERVER = f"""
[Interface]
PrivateKey = {SERVER_KEY}
Address = 10.8.0.1/24
ListenPort = 51820
PostUp = sysctl -q net.ipv4.ip_forward=1; iptables -t nat -A POSTROUTING -s 10.8.0.0/24 -o eth0 -j MASQUERADE
PostDown = sysctl -q net.ipv4.ip_forward=0; iptables -t nat -D POSTROUTING -s 10.8.0.0/24 -o eth0 -j MASQUERADE
[Peer]
PublicKey = {public_key(PHONE_KEY)}
AllowedIPs = 10.8.0.2/32
"""
OLD_CLIENT = f"""
[Interface]
PrivateKey = {PHONE_KEY}
Address = 10.8.0.2/32
[Peer]
PublicKey = {public_key(SERVER_KEY)}
Endpoint = 203.0.113.1:51820
AllowedIPs = 10.0.0.0/24
"""


@pytest.fixture(scope="module")
def builder(tmp_path_factory):
    """A Podman that has built the image."""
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
            yield builder
    finally:
        shutil.rmtree(directory)


@pytest.fixture
def site(builder, stack, tmp_path):
    stack.callback(shutil.rmtree, tmp_path)
    made = PodmanHosts(stack, tmp_path, builder.store)
    made.type("vpn-1", INIT)
    return made


def in_gw(site, commands):
    return site.type("vpn-1", f"cd gw\n{commands}")


def wait_until_healthy(site):
    site.repeat("vpn-1", IS_HEALTHY)


def connect(site, device, file):
    """Connect the client with a file from vpn-1, and return its address."""
    configuration = site.type("vpn-1", f"cat {file}")
    device.connect(configuration)
    wait_until(lambda: "1 received" in sh(site.client, f"ping -c 1 -W 1 {ROUTER} || true"), within_s=PATIENCE_S)
    return re.search("Address = ([0-9.]*)", configuration)[1]


def client_downloads(site, file):
    """The client is new, so it starts a handshake at once."""
    device = make_device(site.client)
    site.download(connect(site, device, file), ROUTER)
    device.remove()


def test_a_command_compiles_no_module(builder):
    log = builder.type(f"{RUN_ALONE} --read-only --env PYTHONVERBOSE=1 localhost/raftstore --version 2>&1")
    sources = re.findall("# code object from '?([^'\n]*)", log)
    assert sources and [source for source in sources if not source.endswith(".pyc")] == []


def test_the_announce_programs_start_in_the_image(builder):
    """Each gets past its imports. The stand-in for the base has no pip yet."""
    script = f"""
        python3 -m ensurepip; {ADD_BOTO3}
        for cloud in aws hetzner; do
            raftstore example announce-$cloud >/tmp/announce; chmod +x /tmp/announce
            /tmp/announce 2>&1 | tail -n 1
        done
    """
    settings = "--env PIP_NO_INDEX=1 --env PIP_FIND_LINKS=/wheels --env AWS_EC2_METADATA_DISABLED=true"
    options = f"{builder.fetch_wheels('boto3')} {settings} --user 0 --entrypoint sh"
    *_, aws, hetzner = builder.type(f"{RUN_ALONE} {options} localhost/raftstore -ec '{script}'").splitlines()
    assert (aws, hetzner) == ("usage: /tmp/announce ADDRESS", "/tmp/announce: FLOATING_IP_ID is not set")


def test_a_vpn_in_containers_is_set_up_and_maintained_as_the_manual_says(site):
    """The steps share one cluster, because setting it up takes longer than most of them."""
    set_up(site)
    kill_the_serving_container(site)
    try_files_that_would_be_lost(site)
    type_local_times(site)
    try_a_lockout_under_sudo(site)
    serve_the_page(site)
    renew_the_certificates(site)
    fall_back_to_a_plain_server(site)
    recover_from_one_survivor(site)
    replace_a_key_and_restore_a_backup(site)
    site.type("witness", "raftstore uninstall; ! test -e /etc/systemd/system/raftstore@witness.service")
    assert site.type("witness", STATE).split()[::2] == ["exited", "0"]


def create_containers(site):
    site.type("witness", WITNESS)
    for name in ("vpn-1", "vpn-2"):
        site.type(name, GATEWAY)


def set_up(site):
    create_containers(site)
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
        rekey = f"raftstore wireguard set laptop --new-key --file {file} --config /root/gw/cluster.conf"
        refused = site.attempt("vpn-1", f"cd {directory}; {rekey}")
        assert refused.returncode and re.search("[Rr]ead-only|cannot reach", refused.stderr), refused.stderr
    assert site.type("vpn-1", show) == before

    save = "raftstore snapshot save --config /root/gw/cluster.conf"
    site.type("vpn-1", f"mkdir /var/log/backups; cd /var/log/backups; {save} a.snap; test -s a.snap")
    site.type("vpn-1", f"set -o pipefail; {save} - | ssh 10.0.0.2 raftstore snapshot inspect -")
    assert site.type("vpn-1", "echo unread | { raftstore --version >/dev/null; cat; }") == "unread\n"


def type_local_times(site):
    site.type("vpn-1", "ln -sf /usr/share/zoneinfo/America/Los_Angeles /etc/localtime")
    for variable, offset in [("", "-08:00"), ("TZ=UTC", "+00:00"), ("TZ=:/etc/localtime", "-08:00")]:
        in_gw(site, f"{variable} raftstore wireguard set laptop --expires '2099-01-31 18:00'")
        [laptop] = json.loads(in_gw(site, "raftstore wireguard list -o json"))["clients"]
        assert laptop["expires_at"] == datetime.fromisoformat(f"2099-01-31T18:00{offset}").timestamp(), variable


def try_a_lockout_under_sudo(site):
    """Only an ancestor has the variable. `script` provides the terminal."""
    address = re.search("Address = ([0-9.]*)", in_gw(site, "cat laptop.conf"))[1]
    disable = "env -u SSH_CONNECTION sh -c 'raftstore wireguard disable laptop; true'"
    shown = in_gw(site, f'echo n | SSH_CONNECTION="{address} 5 10.0.0.1 22" script --command "{disable}" /dev/null')
    assert "You are logged in through laptop" in shown
    client_downloads(site, "gw/laptop.conf")


def serve_the_page(site):
    command = re.search(r"ssh .*\n +(raftstore page .*)", (ROOT / "docs/operate/maintain.md").read_text())[1]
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


def fall_back_to_a_plain_server(site):
    fall_back, come_back = blocks("recovery.md", "Fall back to a plain server")
    for name in ("vpn-2", "witness"):
        site.power_off(name)
    site.follow(fall_back)
    client_downloads(site, "gw/laptop.conf")

    site.follow(come_back)
    for name in ("vpn-2", "witness"):
        assert site.boot(name) == ["raftstore"]
    wait_until_healthy(site)
    client_downloads(site, "gw/laptop.conf")


def recover_from_one_survivor(site):
    on_survivor, *on_others = blocks("recovery.md", "Recover from one survivor")
    for name in ("vpn-2", "witness"):
        site.type(name, f"systemctl stop raftstore@{name}")
    in_gw(site, on_survivor)
    for name, commands in zip(("vpn-2", "witness"), on_others, strict=True):
        site.type(name, commands)
    wait_until_healthy(site)


def replace_a_key_and_restore_a_backup(site):
    [rekey], [back_up] = (blocks("maintain.md", each) for each in ("Manage clients", "Back up"))
    [restore] = blocks("recovery.md", "Restore")
    in_gw(site, "raftstore wireguard add phone --qr")
    site.type("vpn-1", rekey + back_up)
    for name in site.hosts:
        site.type(name, f"systemctl stop raftstore@{name}; rm -r /etc/raftstore/* /var/lib/raftstore/*")
    site.type("vpn-1", "rm -r gw; mv -T backups/* backup")
    refused = site.attempt("vpn-1", "raftstore snapshot restore backup/cluster.snap --node vpn-1 --keep-sessions")
    assert refused.returncode and "no node is installed" in refused.stderr
    site.type("vpn-1", restore)
    wait_until_healthy(site)
    client_downloads(site, "phone.conf")


def test_a_gateway_restores_its_nat_beside_the_named_set_of_a_current_host(site):
    """The image's `nft` plays that of the host, because the machine's own may be too old to describe a set."""
    site.type("vpn-1", "rm -r gw\n" + INIT.replace("10.0.0.128/26", "10.8.0.0/24 --masquerade"))
    set_up(site)
    nft = "podman run --rm --privileged --network host --user 0 --entrypoint nft localhost/raftstore"
    version = re.search(r"v([\d.]+)", site.type("vpn-1", f"{nft} --version"))[1]
    assert tuple(map(int, version.split("."))) >= (1, 1, 2)
    for name in ("vpn-1", "vpn-2"):
        assert "masquerade" in site.type(name, "nft list ruleset"), "the machine's own `nft` reads what the image loads"
        site.type(name, f"{nft} 'flush ruleset; table inet host {{ set banned {{ type ipv4_addr; }}; }}'")
    for name in ("vpn-1", "vpn-2"):
        site.repeat(name, f"{nft} list ruleset | grep masquerade")
    wait_until_healthy(site)
    client_downloads(site, "gw/laptop.conf")


def test_a_server_moves_into_containers_after_a_wrong_start_and_out_again(site):
    create_containers(site)
    start_over(site)
    move_in(site)
    client_downloads(site, "phone.conf")

    roll_back = blocks("move-in.md", "Roll back")
    site.follow(*roll_back[:2])
    client_downloads(site, "phone.conf")
    site.follow(*roll_back[2:])
    wait_until_healthy(site)

    site.follow(*blocks("move-in.md", "4. Move out again"))
    assert [name for name in site.hosts if site.boot(name)] == []
    client_downloads(site, "phone.conf")


def start_over(site):
    in_gw(site, START.replace("raftstore bootstrap", ""))
    for name in site.hosts:
        site.type(name, START_OVER)
    site.type("vpn-1", "rm -r gw")


def move_in(site):
    site.type("vpn-1", f"umask 077; echo '{OLD_SERVER}' >/etc/wireguard/wg0.conf; echo '{OLD_CLIENT}' >phone.conf")
    site.type("vpn-1", "ip address add 10.0.0.10/24 dev eth0; systemctl enable --now wg-quick@wg0")
    *prepare, _add_the_nodes_address, examine = blocks("move-in.md", "1. Prepare, while the server serves")
    site.follow(*prepare, examine)
    assert site.boot("vpn-1") == [], "it was installed with --no-start"
    switch, bootstrap, _ = blocks("move-in.md", "2. Switch")
    site.follow(switch, bootstrap)
    wait_until_healthy(site)


def test_a_gateway_with_other_options_is_uninstalled_for_good(site):
    """It has the restart policy that 0.6.0 advised, read-only sysctls, and settings from a file that is gone."""
    create = GATEWAY.replace("--security-opt unmask=/proc/sys", "--restart always --env-file settings")
    site.type("vpn-1", f"echo A=b >settings\n{create}rm settings; raftstore install --no-start gw/vpn-1.bundle")
    advice = site.attempt("vpn-1", "raftstore doctor").stdout
    site.type("vpn-1", re.search("a router: `(sysctl .*?)`", advice)[1])
    site.type("vpn-1", "raftstore install gw/vpn-1.bundle")
    site.repeat("vpn-1", "tc filter show dev eth0 ingress | grep raftstore")
    assert "--env-file settings" in site.type("vpn-1", "raftstore uninstall")
    assert site.boot("vpn-1") == []
    assert site.attempt("vpn-1", GATE).stdout == ""


def test_a_gateway_from_a_secret_is_uninstalled_only_after_it_has_stopped(site):
    create = re.sub("(?s)--volume /etc/raftstore.*/var/lib/raftstore", SECRET, GATEWAY)
    site.type("vpn-1", f"podman secret create bundle gw/vpn-1.bundle\n{create}podman start raftstore")
    site.repeat("vpn-1", "podman healthcheck run raftstore; tc filter show dev eth0 ingress | grep raftstore")
    same_options = re.sub(r"--restart \S+", "", create).replace("create --name raftstore", "run --rm")
    uninstall = f"{same_options.rstrip()} uninstall"
    assert "vpn-1 is running" in site.attempt("vpn-1", uninstall).stderr
    site.type("vpn-1", f"podman rm --force raftstore\n{uninstall}")
    assert site.attempt("vpn-1", GATE).stdout == ""


def kill_the_witness_and_see_it_restart(site):
    # The kill comes from the host, because `podman exec` can hang if its container restarts meanwhile.
    site.type("witness", "kill -KILL $(podman top raftstore hpid args | awk '/raftstore run/ {print $1}')")
    site.repeat("witness", f"{STATE} | grep 'running 1'; podman healthcheck run raftstore")


def test_an_installed_node_restarts_after_a_kill(site):
    site.type("witness", WITNESS)
    in_gw(site, "ssh 10.0.0.9 raftstore install - < witness.bundle")
    site.repeat("witness", "podman healthcheck run raftstore")
    kill_the_witness_and_see_it_restart(site)


def test_a_node_from_a_secret_restarts_after_a_kill_and_stays_down_after_a_final_exit(site):
    site.type("vpn-1", "cat gw/witness.bundle | ssh 10.0.0.9 podman secret create bundle -")
    site.type(
        "witness", "podman run --rm --network host --secret bundle localhost/raftstore config check --node witness"
    )
    create = re.sub("(?s)--user .*/var/lib/raftstore", SECRET, WITNESS[WITNESS.index("podman create") :])
    site.type("witness", create)
    assert site.boot("witness") == ["raftstore"]
    site.repeat("witness", "podman healthcheck run raftstore")
    refused = site.attempt("vpn-1", "ssh 10.0.0.9 raftstore install - < gw/witness.bundle")
    assert refused.returncode and "mounts /etc/raftstore" in refused.stderr

    kill_the_witness_and_see_it_restart(site)

    site.type("witness", "podman exec raftstore mv /var/lib/raftstore/witness /var/lib/raftstore/moved")
    site.repeat("witness", "podman logs raftstore 2>&1 | grep 'status 1, and stays down'")
    assert site.attempt("witness", "podman healthcheck run raftstore").stdout == "unhealthy\n"
    assert site.type("witness", STATE).split()[:2] == ["running", "1"]
    site.type("witness", "podman stop raftstore")
    assert site.type("witness", STATE).split()[::2] == ["exited", "1"]  # After the timeout it would be 137.
    examined = site.attempt("witness", "raftstore doctor")
    assert "this machine is witness" in examined.stdout, examined.stdout + examined.stderr
