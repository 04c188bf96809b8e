"""Three gateways from scratch: one `init`, a bundle and an `install` for each machine, and one `bootstrap`.

The machine `desk` keeps the CA key. Each test starts and ends with three gateways, one of which serves the client.
tests/install/ covers the files that `install` writes or refuses.
"""

import contextlib
import socket
import ssl

import pytest

from tests.systemd.machines import Network, until
from tests.systemd.two_cards import GATEWAY_OPTIONS, TwoCards

API_PORT = 7500
# What `install` writes. The node's own directories change while it runs.
INSTALLED_FILES = r"""
    find /etc/raftstore /etc/systemd/system \( -name data -o -name run -o -name audit \) -prune -o \
        ! -type d -printf '%p %i %C@ %u:%g %m\n' | sort
"""
# Everything that a gateway may change in its kernel, and `install` in systemd.
KERNEL_AND_SYSTEMD = r"""
    ip -oneline link; ip -oneline address; ip maddress; ip neighbour show proxy
    for version in -4 -6; do ip $version route show table all; ip $version rule; done
    tc qdisc; nft list ruleset
    for device in eth0 eth1; do tc filter show dev $device ingress; tc filter show dev $device egress; done
    grep --recursive --no-messages '' /proc/sys/net/ipv[46]/conf /proc/sys/net/ipv[46]/neigh || true
    find /sys/fs/bpf /etc/systemd /run/systemd/system | sort
    systemctl list-units --all --no-legend 'raftstore*' | cat
    systemctl list-unit-files --no-legend 'raftstore*' | cat
"""


class InstalledHosts(TwoCards):
    """`untouched` is each gateway's kernel and systemd state before raftstore was installed."""

    def __init__(self, stack, directory):
        super().__init__(stack, directory, gateways=3)
        self.desk = self.add_machine("desk", inner="10.0.0.99/24")
        self.power_on()
        self.untouched = {machine: kernel_and_systemd(machine) for machine in self.gateways}

    def bundle(self, machine):
        return self.desk.type(f"cat {machine.name}.bundle")

    def install(self, machine, options=""):
        """Send the bundle through standard input, as `ssh` would, and return what `install` prints."""
        return machine.type(f"raftstore install - {options}", given=self.bundle(machine))

    def serving(self):
        """Wait until packets pass, and return the one machine that has the client."""

        def the_only_one():
            found = [machine for machine in self.gateways if has_client(machine)]
            return len(found) == 1 and found[0]

        self.wait_for_packets()
        return until(the_only_one, "just one gateway has the client")

    def move_to(self, target):
        """A node is refused as the target until the others know that it is healthy."""
        move = f"raftstore wireguard move alice --to {target.name}"
        until(lambda: has_client(target) or self.desk.succeeds(move), move)
        until(lambda: self.serving() is target, f"{target.name} serves the client")

    def certificate_of(self, machine):
        """Return the certificate that the node's API presents."""
        made = self.desk.path("/root/gw")
        context = ssl.create_default_context(cafile=made / "ca.pem")
        context.check_hostname = False
        context.load_cert_chain(made / "operator.pem", made / "operator.key")
        address = f"10.0.0.{self.gateways.index(machine) + 1}"
        plain = self.desk.host.inside(lambda: socket.create_connection((address, API_PORT)))
        with plain, context.wrap_socket(plain) as connection:
            return connection.getpeercert(binary_form=True)


def has_client(machine):
    return machine.is_on and machine.succeeds("wg show wg0 allowed-ips | grep -F 10.0.0.129/")


def kernel_and_systemd(machine):
    until(lambda: not machine.type("ip address show tentative"), "all IPv6 addresses are usable")
    return set(machine.type(KERNEL_AND_SYSTEMD).splitlines())


@pytest.fixture(scope="module")
def installed(tmp_path_factory):
    with contextlib.ExitStack() as stack:
        site = InstalledHosts(stack, tmp_path_factory.mktemp("install"))
        site.desk.type(f"raftstore init gw --host 10.0.0.1 --host 10.0.0.2 --host 10.0.0.3 {GATEWAY_OPTIONS}; cd gw")
        for machine in site.gateways:
            printed = site.install(machine)
            assert f"{machine.name} of the cluster vpn is installed.\n" in printed
            assert printed.rstrip().endswith("\n  raftstore status") and "raftstore bootstrap" not in printed
        assert "raftstore bootstrap" in machine.attempt("raftstore status").stdout
        assert "the directory that `raftstore init` created" in machine.attempt("raftstore bootstrap").stdout
        site.desk.type("raftstore bootstrap")
        for machine in site.gateways:
            machine.wait_state("active")
        site.desk.type("raftstore wireguard add alice >/root/alice.conf")
        site.client.start_wg_quick(site.desk.type("cat /root/alice.conf"))
        yield site


@pytest.fixture
def site(installed):
    installed.wait_for_packets()
    return installed


def test_each_machine_serves_the_client(site):
    for machine in sorted(site.gateways, key=has_client, reverse=True):
        site.move_to(machine)
        assert machine.of_unit("NRestarts") == "0"
        assert machine.type("stat --format '%n %U %a' /etc/raftstore/*.key").splitlines() == [
            "/etc/raftstore/server.key root 600",
            f"/etc/raftstore/{machine.name}.key root 600",
        ]


def test_uninstall_leaves_only_the_data_and_the_node_serves_after_another_install(site):
    machine = site.serving()
    pid = machine.of_unit("MainPID")
    assert f"would stop {machine.unit}" in machine.type("raftstore uninstall --dry-run")
    assert machine.of_unit("MainPID") == pid
    try:
        printed = machine.type("raftstore uninstall")
        assert f"{machine.name} is uninstalled.\n" in printed
        assert printed.index(f"disable {machine.unit}") < printed.index(f"stop {machine.unit}")
        changed = sorted(kernel_and_systemd(machine) ^ site.untouched[machine])
        assert not changed, "\n".join(changed)
        data = machine.path(f"/var/lib/raftstore/{machine.name}")
        assert (data / "hard_state").stat().st_size and any(file.stat().st_size for file in (data / "wal").iterdir())
        assert site.serving() is not machine
    finally:
        site.install(machine)
    machine.wait_state("active")
    site.move_to(machine)


def test_a_repeated_install_changes_nothing(site):
    machine = site.serving()
    pid, files = machine.of_unit("MainPID"), machine.type(INSTALLED_FILES)
    assert "is already installed" in site.install(machine)
    assert (machine.of_unit("MainPID"), machine.type(INSTALLED_FILES)) == (pid, files)


def test_a_renewed_bundle_replaces_the_certificate_without_a_restart(site):
    machine = site.serving()
    certificate = site.desk.path(f"/root/gw/{machine.name}.pem")
    pid, former = machine.of_unit("MainPID"), certificate.read_text()
    site.desk.type(f"raftstore cert renew {machine.name}")
    assert certificate.read_text() != former
    assert "systemctl restart" not in site.install(machine)
    renewed = ssl.PEM_cert_to_DER_cert(certificate.read_text())
    until(lambda: site.certificate_of(machine) == renewed, "the node presents its new certificate")
    assert machine.of_unit("MainPID") == pid


def test_new_settings_wait_for_the_operators_restart(site):
    machine = site.serving()
    pid, restart = machine.of_unit("MainPID"), f"systemctl restart {machine.unit}"
    site.desk.type("echo '# news' >>cluster.conf; raftstore bundle")
    for _ in range(2):
        assert restart in site.install(machine)
    assert machine.path("/etc/raftstore/cluster.conf").read_text().endswith("# news\n")
    assert machine.of_unit("MainPID") == pid
    machine.type(restart)
    printed = site.install(machine)
    assert "is already installed" in printed and restart not in printed


@pytest.mark.parametrize("status", [1, 75], ids=["for good", "until its restart"])
def test_a_service_that_exits_immediately_is_noticed(site, status):
    """`install` checks the machine first, so this needs a fault that no check can see."""
    machine = site.gateways[0]
    drop_in = "/etc/systemd/system/raftstore@.service.d"
    end = f"sh -c 'echo raftstore: this is fault {status} >&2; sleep 1; exit {status}'"
    machine.write(f"{drop_in}/fault.conf", f"[Service]\nExecStart=\nExecStart={end}\n")
    try:
        machine.type(f"systemctl daemon-reload; systemctl stop {machine.unit}")
        done = machine.attempt("raftstore install -", given=site.bundle(machine))
        assert done.returncode == 1 and f"{machine.unit} exited" in done.stdout
        if status == 1:  # Otherwise the journal may already show the next start.
            assert "exited: this is fault 1." in done.stdout
    finally:
        machine.type(f"rm -r {drop_in}; systemctl daemon-reload; systemctl stop {machine.unit}")
        assert f"start {machine.unit}" in site.install(machine)
    machine.wait_state("active")


def test_the_client_survives_a_power_failure_and_the_node_starts_at_boot(site):
    lost = site.serving()
    lost.power_off()
    try:
        assert site.serving() is not lost
    finally:
        lost.power_on()
    lost.wait_state("active")
    site.move_to(lost)


@pytest.fixture
def alone(tmp_path):
    with contextlib.ExitStack() as stack:
        network = Network(stack, tmp_path, "lan")
        network.add_machine("vpn-1", lan="10.0.0.1/24").power_on()
        yield network


def test_the_sandbox_lets_a_node_use_its_own_paths_whatever_their_names(alone):
    """Quotes, spaces, `%` and `$` are special to systemd, and the unit makes /usr read-only."""
    machine = alone["vpn-1"]
    machine.write('/opt/a "$b" 100%', '#!/bin/sh\necho "$1" >>"/usr/local/100% vpn/hooked"\n', 0o755)
    machine.type("""
        raftstore init made --nodes 1 --host 10.0.0.1
        sed -i '/^id = "vpn-1"/a data_dir = "/usr/local/100% vpn"' made/cluster.conf
        raftstore bundle --config made/cluster.conf
        raftstore install made/vpn-1.bundle --allow-path /usr/local --no-gate --hook '/opt/a "$b" 100%'
        raftstore bootstrap
    """)
    machine.wait_state("active")
    assert machine.type("cd '/usr/local/100% vpn'; test -s hard_state; head -n 1 hooked") == "reset"
