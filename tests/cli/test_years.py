"""What keeps a cluster running for years: long-lived certificates, warnings in time, and a way back from lost files."""

import contextlib
import os
import random
import re
import shutil
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from raftstore import BlockingNode, ClusterConfig
from raftstore.client import Forbidden
from raftstore.testing.waiting import wait_until
from raftstore.transport import certs
from raftstore.transport.pem import certificates_in
from tests.support.fake_cluster import cli

DOCS = Path(__file__).parents[2] / "docs"
HOSTS = ("--host", "10.0.0.1,10.0.0.2,10.0.0.3")  # Nothing here sends to them.
REMINDER = "update your second copy"


def end_of(path):
    return certificates_in(path)[0].not_valid_after_utc


def test_nodes_and_the_operator_last_as_long_as_their_ca_and_init_prints_the_date(tmp_path):
    printed = cli("init", str(tmp_path)).stdout
    end = end_of(tmp_path / "ca.pem")
    assert end > datetime.now(UTC) + timedelta(days=3_600) and f"expire on {end:%Y-%m-%d}" in printed
    assert {end_of(tmp_path / f"{name}.pem") for name in ("vpn-1", "vpn-2", "vpn-3", "operator")} == {end}


@pytest.mark.parametrize(("ca_days", "node_days", "client_days"), [(100, 100, 100), (9_000, 3_650, 730)])
def test_no_certificate_outlasts_its_ca_or_ten_years(monkeypatch, ca_days, node_days, client_days):
    monkeypatch.setattr(certs, "CA_LIFE", timedelta(days=ca_days))
    ca = certs.create_ca("test")
    issued = certs.issue_node(ca, "test", "vpn-1"), certs.issue_client(ca, "test", "alice", certs.OPERATOR)
    lives = [one.certificates[0].not_valid_after_utc - datetime.now(UTC) for one in issued]
    assert [round(life / timedelta(days=1)) for life in lives] == [node_days, client_days]


@pytest.mark.parametrize(
    ("due", "is_ca_due", "command"),
    [
        (["vpn-2"], False, "raftstore cert renew vpn-2"),
        (["vpn-1", "vpn-2", "vpn-3"], False, "raftstore cert renew vpn-1 vpn-2 vpn-3 operator"),
        (["vpn-1", "vpn-2", "vpn-3"], True, "raftstore cert rotate-ca"),
    ],
)
def test_a_due_renewal_exits_with_6_and_gives_the_command(cluster, due, is_ca_due, command):
    end_ms = round(datetime.now(UTC).timestamp() * 1_000) + 3_600_000
    for name in due:
        times = {"certificate_end_ms": end_ms, "certificate_renew_ms": 1, "authority_renew_ms": int(is_ca_due)}
        cluster.nodes[name].extra_status = times
    result = cluster.run("status")
    assert (result.exit_code, result.stdout.endswith(f": {command}\n")) == (6, True), result.stdout


def test_only_a_command_that_changes_the_operators_directory_reminds_of_its_copy(tmp_path):
    assert cli("init", str(tmp_path), *HOSTS).exit_code == 0
    config = ("--config", str(tmp_path / "cluster.conf"))
    assert REMINDER not in cli("bundle", *config).stderr
    assert REMINDER in cli("cert", "rotate-ca", *config).stderr


@pytest.mark.parametrize("command", ["drain", "undrain"])
def test_a_nodes_own_machine_says_where_to_run_an_operators_command(tmp_path, monkeypatch, command):
    async def refuse(*_, **__):
        raise Forbidden("this needs the role operator")

    monkeypatch.setattr("raftstore.client.transport.HttpTransport._exchange", refuse)
    assert cli("init", str(tmp_path), *HOSTS).exit_code == 0
    for name in ("operator", "ca", "vpn-2", "vpn-3"):
        (tmp_path / f"{name}.key").unlink()
    result = cli(command, "--node", "vpn-2", "--config", str(tmp_path / "cluster.conf"))
    assert result.exit_code == 1
    assert f"{tmp_path} has only a node's certificate" in result.stderr, "The operator's may be on this machine too."
    assert "Run this in the directory that `raftstore init` created" in result.stderr


@pytest.mark.parametrize(("status", "is_heard"), [(0, False), (6, True)])
def test_the_guides_line_for_cron_prints_only_if_there_is_a_problem(tmp_path, status, is_heard):
    (command,) = re.findall(r"^    [*/\d ]+ root (out=.*)$", (DOCS / "run/first-vpn.md").read_text(), re.MULTILINE)
    program = tmp_path / "raftstore"
    program.write_text(f"#!/bin/sh\necho the verdict\nexit {status}\n")
    program.chmod(0o755)
    mail = subprocess.run(
        ["sh", "-c", command.replace("/usr/local/bin", str(tmp_path))], capture_output=True, check=False
    )
    assert mail.stdout == (b"the verdict\n" if is_heard else b"")


@pytest.mark.real_clock
@pytest.mark.skipif(sys.platform != "linux", reason="Only Linux has the whole loopback network.")
def test_a_lost_operators_directory_is_rebuilt_from_a_nodes_files(tmp_path):
    """This follows docs/operate/recovery.md. Each node has its own directory, and a TCP port for its API."""
    prefix = f"127.{random.Random(os.getpid()).randrange(1, 250)}.{os.getpid() % 250}"
    lost, new = tmp_path / "lost", tmp_path / "new"
    assert cli("init", str(lost), "--host", ",".join(f"{prefix}.{n}" for n in (1, 2, 3))).exit_code == 0
    names = ("vpn-1", "vpn-2", "vpn-3")

    def hand_out(source):
        for name in names:
            (tmp_path / name).mkdir(exist_ok=True)
            for file in ("cluster.conf", "ca.pem", f"{name}.key", f"{name}.pem"):
                if (source / file).exists():
                    shutil.copy(source / file, tmp_path / name)

    def succeeds(directory, *words):
        return cli(*words, "--config", str(directory / "cluster.conf")).exit_code == 0

    hand_out(lost)
    with contextlib.ExitStack() as stack:
        for name in names:
            node = BlockingNode(ClusterConfig.load(tmp_path / name / "cluster.conf"), name)
            stack.callback(node.stop)
            node.start(wait_ms=None)
        wait_until(lambda: succeeds(lost, "bootstrap"), within_s=60)
        shutil.rmtree(lost)

        shutil.copytree(tmp_path / "vpn-2", new, ignore=shutil.ignore_patterns("data", "run", "audit"))
        for _ in range(3):
            wait_until(lambda: succeeds(new, "cert", "rotate-ca"), within_s=60, poll_s=0.5)
            hand_out(new)
        assert len(certificates_in(new / "ca.pem")) == 1
        wait_until(lambda: succeeds(new, "config", "set", "takeover", "auto"), within_s=60, poll_s=0.5)
        assert succeeds(new, "cert", "renew", "vpn-1", "operator")
