"""`raftstore run --hook`: mistakes in the options are reported before anything starts."""

import pytest

from tests.support.fake_cluster import FakeCluster


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        (["--gate", "tun0"], "--gate needs --hook"),
        (["--hook", "./nothing"], "does not exist"),
        (["--hook", "/etc/passwd"], "is not executable"),
        (["--hook", "/bin/true"], "To run without a gate, add --no-gate"),
        (["--hook", "/bin/true", "--gate", "tun0"], "Name the port of the VPN too, such as --gate eth0:1194/udp"),
        (["--hook", "/bin/true", "--gate", "eth0:1194"], "'eth0:1194' is neither a device, such as tun0, nor one with"),
        (["--hook", "/bin/true", "--gate", "eth0:65536/udp"], "'eth0:65536/udp' is neither a device"),
        (["--hook", "/bin/true", "--gate", "eth0:0/udp"], "'eth0:0/udp' is neither a device"),
    ],
)
def test_a_wrong_option_is_explained(cluster: FakeCluster, options: list[str], problem: str) -> None:
    result = cluster.run("run", "--node", "vpn-1", *options)
    assert result.exit_code == 2 and problem in " ".join(result.stderr.split())


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        (("[[node]]", 'strategy = "sticky"\n[[node]]'), "sticky sessions never move"),
        (('id = "vpn-1"', 'id = "vpn-1"\nrole = "witness"'), "This node is a witness"),
        (
            ("[[node]]", '[wireguard]\naddress = "198.51.100.10"\nclients = ["10.0.0.8/29"]\n[[node]]'),
            "[wireguard] table",
        ),
    ],
)
def test_a_node_that_needs_no_hook_refuses_it(cluster: FakeCluster, change: tuple[str, str], problem: str) -> None:
    cluster.path.write_text(cluster.path.read_text().replace(*change, 1))
    result = cluster.run("run", "--node", "vpn-1", "--hook", "/bin/true")
    assert result.exit_code == 2 and problem in " ".join(result.stderr.split())
