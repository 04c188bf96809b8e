"""RAFTSTORE_CERT and RAFTSTORE_KEY name the certificate that each command presents to an API on a TCP port."""

import click
import pytest

from raftstore import BlockingNode, TransportError
from raftstore.cli.main import main
from raftstore.testing.files import free_ports, write_cluster
from raftstore.transport import tls
from raftstore.wireguard.clients.keys import new_key, public_key
from tests.cli.command_tree import commands
from tests.support.fake_cluster import cli

SESSION = "alice --expected-version 1"
# Each command that calls the API, with the arguments that it needs to get that far.
ARGUMENTS = {
    "status": "",
    "page": "",
    "route": "alice",
    "bootstrap": "",
    "drain": "--node vpn-1",
    "undrain": "--node vpn-1",
    "failover": "--from vpn-2",
    "partition": "--node vpn-1",
    "outcome": "vpn-1:00000000000000a1:1",
    "leader transfer": "",
    "snapshot save": "backup",
    "session list": "",
    "session get": "alice",
    "session create": "",
    "session attach": "alice --binding t1 udp client",
    "session reattach": f"{SESSION} --binding t1 udp client",
    "session detach": SESSION,
    "session renew": SESSION,
    "session set-value": f"{SESSION} --value-file server.key",
    "session migrate": f"{SESSION} --to vpn-2",
    "session resume": SESSION,
    "session failover": SESSION,
    "session terminate": SESSION,
    "session end": "alice",
    "session explain": "alice",
    "audit owner": "alice",
    "audit head": "",
    "audit verify": "",
    "audit tail": "",
    "config check": "",
    "config show": "",
    "config set": "timing busy",
    "member list": "",
    "member add": "vpn-4 127.0.0.1:1",
    "member remove": "vpn-2",
    "member replace": "vpn-2 vpn-4 127.0.0.1:1",
    "member promote": "vpn-2",
    "member update": "vpn-2 --weight 2",
    "cert revoke": "bob",
    "cert forget": "bob",
    "wireguard add": "bob",
    "wireguard set": "bob --label Bob",
    "wireguard list": "",
    "wireguard show": "bob",
    "wireguard move": "bob --to vpn-2",
    "wireguard disable": "bob",
    "wireguard enable": "bob",
    "wireguard remove": "bob",
    "wireguard import": "wg0.conf",
    "wireguard export": "",
    "wireguard client-settings": "",
    "wireguard rotate-key": "",
}
WITHOUT_CLIENT_CERTIFICATE = {"doctor", "wireguard probe"}


def with_alice(directory, monkeypatch, node_ids, **settings):
    """Write a cluster whose APIs are on TCP ports, and name a certificate of the role `read` in the environment."""
    ports = iter(sorted(free_ports(2 * len(node_ids))))  # `member add` copies the distance from `peer` to `api`.
    nodes = {each: {"peer": f"127.0.0.1:{next(ports)}", "api": f"tcp:127.0.0.1:{next(ports)}"} for each in node_ids}
    config = write_cluster(directory, nodes, **settings)
    monkeypatch.chdir(directory)
    assert cli("cert", "client", "alice", "--role", "read").exit_code == 0
    monkeypatch.setenv("HOME", str(directory))
    monkeypatch.setenv("RAFTSTORE_CERT", "~/alice.pem")
    monkeypatch.setenv("RAFTSTORE_KEY", "~/alice.key")
    return config


def test_each_command_that_waits_for_an_answer_is_listed():
    waiting = {
        " ".join(words)
        for words, command in commands(main)
        if not isinstance(command, click.Group) and any(option.name == "timeout_s" for option in command.params)
    }
    assert waiting - set(ARGUMENTS) == WITHOUT_CLIENT_CERTIFICATE


@pytest.mark.parametrize("command", ARGUMENTS)
def test_a_command_loads_the_certificate_that_the_environment_names(command, tmp_path, monkeypatch):
    wireguard = {"address": "198.51.100.10", "clients": ["10.8.0.0/24"]}
    with_alice(tmp_path, monkeypatch, ["vpn-1", "vpn-2", "vpn-3"], wireguard=wireguard)
    key = new_key()
    (tmp_path / "server.key").write_text(key)
    peer = f"[Peer]\nPublicKey = {public_key(new_key())}\nAllowedIPs = 10.8.0.2/32\n"
    (tmp_path / "wg0.conf").write_text(f"[Interface]\nPrivateKey = {key}\n{peer}")
    loaded = set()

    def record_and_stop(files):
        loaded.add((files.cert, files.key))
        raise TransportError("the test ends here")

    monkeypatch.setattr(tls, "client_context", record_and_stop)
    result = cli(*command.split(), *ARGUMENTS[command].split())
    assert (tmp_path / "alice.pem", tmp_path / "alice.key") in loaded, result.output


def test_a_node_gives_a_command_the_role_of_that_certificate(tmp_path, monkeypatch):
    config = with_alice(tmp_path, monkeypatch, ["vpn-1"], strategy="sticky")
    with BlockingNode(config, "vpn-1"):
        assert cli("session", "list").exit_code == 0
        assert "alice has the role read" in cli("session", "create").stderr
