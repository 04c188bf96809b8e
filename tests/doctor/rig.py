"""A gateway machine in a network namespace, and helpers that read a doctor report."""

import shutil
from collections.abc import Iterator

import pytest

from raftstore import ClusterConfig
from raftstore.doctor import Check, Report, Verdict, examine
from raftstore.testing.devices import why_no_tunnel
from raftstore.testing.files import temporary_directory, write_cluster
from raftstore.testing.namespace import Namespace
from raftstore.wireguard.clients.keys import new_key


def problems(report: Report) -> list[Check]:
    return [check for check in report.checks if check.verdict is Verdict.PROBLEM]


def saying(report: Report, words: str) -> Check:
    found = [check for check in report.checks if words in check.detail]
    assert len(found) == 1, report.checks
    return found[0]


NETWORK = """
link add eth0 up type veth peer name eth1
link set eth1 up
address add 203.0.113.2/24 dev eth0
address add 10.20.0.2/16 dev eth1
route add default via 203.0.113.254
"""
STATE = "ip -d link; ip -4 address; ip rule; ip -4 route show table all; tc qdisc; ls -R /sys/fs/bpf; ss -Hlntu"


@pytest.fixture
def host(bare_host: Namespace) -> Namespace:
    if why := why_no_tunnel():
        pytest.skip(why)
    bare_host.run("ip", "-batch", "-", text=NETWORK)
    return bare_host


@pytest.fixture
def config() -> Iterator[ClusterConfig]:
    directory = temporary_directory()
    (directory / "server.key").write_text(new_key())
    (directory / "server.key").chmod(0o600)
    wireguard = {"address": "203.0.113.100", "clients": ["10.20.128.0/24"]}
    yield write_cluster(directory, {"vpn-2": {"peer": "10.20.0.2:7400"}}, wireguard=wireguard)
    shutil.rmtree(directory)


def examined(host: Namespace, config: ClusterConfig, **options) -> Report:
    return host.inside(lambda: examine(config, timeout_s=60, **options))
