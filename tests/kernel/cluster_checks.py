"""Three gateways from nothing: one `init`, one bundle and one `install` for each machine, and one `bootstrap`.

The guest itself is the safe machine that keeps the key of the authority. The checks change it, so they run only in the
one that `tests/kernel/systemd` boots. Each check begins and ends with three gateways, of which one serves the client.
"""

import socket
import ssl
from pathlib import Path

import guest
import pytest
from machines import Machine, make_network

MADE = Path("/root/gw")
API_PORT = 7500
# What `install` writes. The node's own directories change while it runs.
INSTALLED_FILES = r"""
    find /etc/raftstore /etc/systemd/system \( -name data -o -name run -o -name audit \) -prune -o \
        ! -type d -printf '%p %i %C@ %u:%g %m\n' | sort
"""


def operate(command):
    """Type a command of raftstore on the safe machine."""
    return guest.run(f"cd {MADE}; raftstore {command}")


def install(machine):
    """Send the bundle through standard input, as `ssh` would."""
    print(machine.run("raftstore install -", given=(MADE / f"{machine.node}.bundle").read_bytes()))


def presented_by(machine):
    """Return the certificate with which the node's API answers."""
    context = ssl.create_default_context(cafile=MADE / "ca.pem")
    context.check_hostname = False
    context.load_cert_chain(MADE / "operator.pem", MADE / "operator.key")
    with socket.create_connection((machine.address, API_PORT)) as plain, context.wrap_socket(plain) as connection:
        return connection.getpeercert(binary_form=True)


def serving(machines):
    """Wait until packets pass, and return the one machine that has the client."""
    guest.wait_for_packets()
    guest.until(lambda: sum(machine.has_client() for machine in machines) == 1, "just one gateway has the client")
    return next(machine for machine in machines if machine.has_client())


def move_to(target, machines):
    if not target.has_client():
        operate(f"wireguard move alice --to {target.node}")
        guest.until(target.has_client, f"{target.node} has the client")
    assert serving(machines) is target


@pytest.fixture(scope="session")
def switched_on():
    guest.refuse_other_machines()
    make_network()
    guest.run("ip address add 10.0.0.99/24 dev inner")
    machines = [Machine(number) for number in (1, 2, 3)]
    for machine in machines:
        machine.power_on()
    return machines


@pytest.fixture(scope="session")
def untouched(switched_on):
    """What each machine had in its kernel and in systemd before raftstore came."""
    return {machine: machine.kernel_and_systemd() for machine in switched_on}


@pytest.fixture(scope="session")
def installed(switched_on, untouched):
    hosts = " ".join(f"--host {machine.address}" for machine in switched_on)
    print(guest.run(f"raftstore init {MADE} {hosts} {guest.GATEWAY_OPTIONS}"))
    for machine in switched_on:
        install(machine)
    operate("bootstrap")
    for machine in switched_on:
        machine.wait_ready()
    guest.connect_client(operate("wireguard add alice"))


@pytest.fixture
def machines(switched_on, request):
    """Begin with a client that is served. If the check fails, pytest shows what the nodes have logged last."""

    def show_journals():
        for machine in switched_on:
            if machine.is_on:
                machine.keep_journal()
                print(machine.run(f"journalctl --unit {machine.unit} --output cat --lines 20"))

    request.addfinalizer(show_journals)
    request.getfixturevalue("installed")
    guest.wait_for_packets()
    return switched_on


def test_each_machine_serves_the_client(machines):
    for machine in sorted(machines, key=Machine.has_client, reverse=True):
        move_to(machine, machines)
        assert machine.of_unit("NRestarts") == "0"
        assert machine.run("cd /etc/raftstore; stat --format '%n %U %a' *.key").splitlines() == [
            "server.key root 600",
            f"{machine.node}.key root 600",
        ]


def test_uninstall_leaves_only_the_data_and_the_node_serves_after_another_install(machines, untouched):
    machine = serving(machines)
    print(machine.run("raftstore uninstall"))
    try:
        changed = sorted(set(machine.kernel_and_systemd()) ^ set(untouched[machine]))
        assert not changed, "\n".join(changed)
        machine.run(f"cd /etc/raftstore/data/{machine.node}; test -s hard_state; find wal -type f -size +0 | grep .")
        assert serving(machines) is not machine
    finally:
        install(machine)
    machine.wait_ready()
    move_to(machine, machines)


def test_install_typed_again_changes_nothing(machines):
    machine = serving(machines)
    pid, files = machine.of_unit("MainPID"), machine.run(INSTALLED_FILES)
    install(machine)
    assert (machine.of_unit("MainPID"), machine.run(INSTALLED_FILES)) == (pid, files)
    assert serving(machines) is machine


def test_a_renewed_bundle_replaces_the_certificate_without_a_restart(machines):
    machine = serving(machines)
    certificate = MADE / f"{machine.node}.pem"
    pid, former = machine.of_unit("MainPID"), certificate.read_text()
    operate(f"cert renew {machine.node}")
    assert certificate.read_text() != former
    install(machine)
    guest.until(
        lambda: presented_by(machine) == ssl.PEM_cert_to_DER_cert(certificate.read_text()),
        "the node presents its new certificate",
    )
    assert machine.of_unit("MainPID") == pid
    assert serving(machines) is machine


def test_the_client_survives_a_power_failure_and_the_node_starts_at_boot(machines):
    lost = serving(machines)
    lost.power_off()
    try:
        assert serving(machines) is not lost
    finally:
        lost.power_on()
    lost.wait_ready()
    serving(machines)
