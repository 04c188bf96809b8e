"""Starts that fail for reasons outside the data directory. The error is one line that says what is wrong."""

import socket
from collections.abc import Iterator

import pytest

from tests.integration.real_cluster import RealCluster

pytestmark = pytest.mark.real_clock


@pytest.fixture
def files() -> Iterator[RealCluster]:
    """The files of a single-node cluster that was never started."""
    with RealCluster(1, started=False) as real:
        yield real


def test_a_peer_port_in_use_is_reported(files):
    """Another process uses the port. Once it is free, the node starts."""
    address = files.config.node("vpn-1").bind
    with socket.create_server((address.host, address.port)):
        said = files.refused_start("vpn-1")
        assert str(address) in said, said
    files.start_new()


def test_a_node_without_a_name_server_runs_and_waits_for_it(files):
    """The node cannot resolve its own host name. It logs that, answers on its socket and can be stopped."""
    conf = files.config_path
    conf.write_text(conf.read_text().replace('peer = "127.0.0.1:', 'peer = "gateway.invalid:'))
    files.start_new()
    assert "vpn-1 cannot resolve gateway.invalid, which peer in cluster.conf names" in files.log("vpn-1")
    assert files.stop("vpn-1") == 0


def test_an_unusable_certificate_is_reported(files):
    """The certificate is missing, is not a certificate, or does not match its key."""
    path = files.directory / "vpn-1.pem"
    path.unlink()
    said = [files.refused_start("vpn-1")]
    for other in (b"no certificate", (files.directory / "ca.pem").read_bytes()):
        path.write_bytes(other)
        said.append(files.refused_start("vpn-1"))
    assert all("vpn-1.pem" in line or "vpn-1.key" in line for line in said), said


def test_a_configuration_that_cannot_be_used_is_a_usage_error(files):
    """The exit status is 2, and one line names the file and the key."""
    path = files.config_path
    whole = path.read_text()
    bad_value = files.directory / "value.conf"
    bad_value.write_text(whole.replace("lease_ttl_ms = 2000", 'lease_ttl_ms = "long"'))
    bad_key = files.directory / "key.conf"
    bad_key.write_text("lease = 1\n" + whole)
    cases = [
        (path, "vpn-9", "vpn-9"),
        (bad_value, "vpn-1", "timing.lease_ttl_ms"),
        (bad_key, "vpn-1", "lease"),
    ]
    for config, node_id, named in cases:
        done = files.run("run", "--config", str(config), "--node", node_id)
        lines = done.stderr.splitlines()
        assert done.returncode == 2 and len(lines) == 1, (config, done)
        assert str(config) in lines[0] and named in lines[0], lines
