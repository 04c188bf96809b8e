"""`raftstore cert rotate-ca` replaces the CA. All nodes keep accepting each other after every copied file."""

import json
import os
import shutil
import ssl
from functools import cache
from itertools import permutations
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from raftstore.cli.target import Target
from raftstore.manage.members.node_files import forget
from raftstore.transport.certs import OPERATOR, Issued, create_ca, issue_client, issue_node
from raftstore.transport.tls import TlsContexts, TlsFiles, certificates_in, short
from tests.support.fake_node import first_map

pytestmark = pytest.mark.slow

if TYPE_CHECKING:
    from tests.support.fake_cluster import FakeCluster


class Machines:
    """The directories of three nodes, with their copies of the operator's files."""

    def __init__(self, cluster: FakeCluster) -> None:
        self.cluster = cluster
        self.here = cluster.path.parent
        ca = create_ca("test")
        issued = {"ca": ca, "operator": issue_client(ca, "test", "operator", OPERATOR)}
        for name in cluster.nodes:
            issued[name] = issue_node(ca, "test", name)
            (self.here / f"of-{name}").mkdir()
        for name, pair in issued.items():
            pair.write(self.here / f"{name}.pem", self.here / f"{name}.key")
        self.contexts: dict[str, TlsContexts] = {}
        for name in cluster.nodes:
            for file in ("ca.pem", f"{name}.pem", f"{name}.key"):
                shutil.copy(self.here / file, self.here / f"of-{name}")
            at = self.here / f"of-{name}"
            self.contexts[name] = TlsContexts(
                TlsFiles(at / "ca.pem", at / f"{name}.pem", at / f"{name}.key"), "test", name
            )
        self.check()

    def copy(self, node_id: str, *files: str) -> None:
        for file in files:
            source, copy = self.here / file, self.here / f"of-{node_id}" / file
            if source.read_bytes() != copy.read_bytes():
                shutil.copy(source, copy)
        self.check()

    def check(self) -> None:
        """Connect every pair of nodes, and pass their reported status to the command."""
        for name, contexts in self.contexts.items():
            contexts.look_again()
            known = contexts.checked
            self.cluster.nodes[name].extra_status = {"authority": known.authority, "authorities": list(known.trusted)}
        for one, other in permutations(self.contexts.values(), 2):
            shake_hands(one.server(), other.client())

    def type(self, *options: str) -> tuple[int, str]:
        done = self.cluster.run("cert", "rotate-ca", *options)
        self.check()
        return done.exit_code, done.stdout[:11] or done.stderr


@cache  # A node keeps its contexts until its files change.
def shake_hands(server: ssl.SSLContext, client: ssl.SSLContext) -> None:
    """Connect two sides in memory. Raises SSLError if one does not accept the other's certificate."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    sides = [client.wrap_bio(to_client, to_server), server.wrap_bio(to_server, to_client, server_side=True)]
    while sides:
        try:
            sides[0].do_handshake()
            sides.pop(0)
        except ssl.SSLWantReadError:
            sides.reverse()


@pytest.fixture
def machines(cluster: FakeCluster) -> Machines:
    return Machines(cluster)


@pytest.mark.parametrize("has_old_key", [True, False])
def test_the_nodes_stay_connected_throughout(machines: Machines, has_old_key: bool) -> None:
    """The command refuses to continue until all nodes have their files. Each step is idempotent."""
    if not has_old_key:
        (machines.here / "ca.key").unlink()
    nodes, old = machines.cluster.nodes, short(certificates_in(machines.here / "ca.pem")[0])
    assert machines.type() == (0, "Step 1 of 3")
    code, said = machines.type()
    assert code == 1 and "vpn-1 does not use the new CA yet. Copy" in said
    for name in nodes:
        machines.copy(name, "ca.pem")
    assert machines.type() == (0, "Step 2 of 3")
    for name in nodes:
        code, said = machines.type()
        assert code == 1 and f"{name} does not use the new CA yet. Copy its new certificate" in said
        machines.copy(name, f"{name}.pem", f"{name}.key")
    assert machines.type() == (0, "Step 3 of 3")
    for name in nodes:
        machines.copy(name, "ca.pem")
    (new,) = certificates_in(machines.here / "ca.pem")
    assert {contexts.checked.trusted for contexts in machines.contexts.values()} == {(short(new),)} != {(old,)}
    # The CA key matches the new certificate, so it can keep signing.
    issue_node(Issued.read(machines.here / "ca.pem", machines.here / "ca.key"), "test", "vpn-9")
    assert not list(Path(machines.here).glob("ca-new*"))


@pytest.mark.parametrize("written", [1, 2, 3, 7, 13])
def test_an_interrupted_step_can_be_rerun(machines: Machines, monkeypatch: pytest.MonkeyPatch, written: int) -> None:
    """Steps 1 and 2 write 14 files. The command dies after this many of them, and the operator reruns it."""
    old, left, replace = certificates_in(machines.here / "ca.pem")[0], [written], os.replace

    def interrupted(source: str, target: str, **directories) -> None:
        left[0] -= 1
        if left[0] == -1:
            raise SystemExit(1)  # Ctrl-C would not separate a key from its certificate, but SIGKILL can.
        replace(source, target, **directories)

    monkeypatch.setattr(os, "replace", interrupted)
    said = ""
    for _ in range(5):
        said = machines.type()[1]
        for name in machines.cluster.nodes:
            machines.copy(name, "ca.pem", f"{name}.pem", f"{name}.key")
        if said == "Step 3 of 3":
            break
    assert said == "Step 3 of 3" and left[0] < 0
    assert old not in certificates_in(machines.here / "ca.pem")
    assert not list(machines.here.glob("ca-new*"))


def test_a_member_that_was_added_from_another_machine_is_not_left_behind(machines: Machines) -> None:
    """This machine's cluster.conf does not list the member. It would refuse the new certificates of the others."""
    machines.cluster.maps.append(first_map())
    forget(Target(machines.cluster.path), "vpn-3")
    assert machines.type() == (0, "Step 1 of 3")
    for name in ("vpn-1", "vpn-2"):
        machines.copy(name, "ca.pem")
    code, said = machines.type()
    assert code == 1 and "vpn-3 belongs to the cluster, but cluster.conf has no [[node]] table for it" in said


@pytest.fixture(params=[2, 3], ids=lambda step: f"step {step}")
def step(machines: Machines, request: pytest.FixtureRequest) -> str:
    """The name of a step that asks the nodes. It is next, and all nodes have the files that it needs."""
    machines.cluster.maps.append(first_map())
    for _ in range(1, request.param):
        machines.type()
        for name in machines.cluster.nodes:
            machines.copy(name, "ca.pem", f"{name}.pem", f"{name}.key")
    return f"Step {request.param} of 3"


def test_a_node_is_left_out_only_if_it_is_named_and_nobody_reaches_it(machines: Machines, step: str) -> None:
    def refusal(*options: str) -> str:
        before = {file: file.read_bytes() for file in machines.here.glob("*.pem")}
        code, said = machines.type(*options)
        assert code != 0 and before == {file: file.read_bytes() for file in machines.here.glob("*.pem")}
        return said

    cluster = machines.cluster
    assert "vpn-3 is still running, so it is not lost" in refusal("--lost", "vpn-3")
    cluster.stop("vpn-3")
    for options in ((), ("--lost", "vpn-3")):
        assert "vpn-3 is connected to other nodes, but does not answer here" in refusal(*options)
    cluster.gone.add("vpn-3")
    assert "If it is permanently gone, add --lost vpn-3" in refusal()
    assert "no node 'vpn-33'" in refusal("--lost", "vpn-33")
    assert "vpn-2 is still running" in refusal("--lost", "vpn-3", "--lost", "vpn-2")
    assert machines.type("--lost", "vpn-3") == (0, step)


def test_the_other_nodes_still_need_their_files(machines: Machines) -> None:
    machines.cluster.stop("vpn-3")
    assert machines.type("--lost", "vpn-33")[0] == 2 and not list(machines.here.glob("ca-new*"))
    assert machines.type("--lost", "vpn-3") == (0, "Step 1 of 3")
    machines.copy("vpn-1", "ca.pem")
    code, said = machines.type("--lost", "vpn-3")
    assert code == 1 and "vpn-2 does not use the new CA yet" in said


def test_not_all_nodes_can_be_lost(machines: Machines, step: str) -> None:
    """That is how a healthy cluster looks from a machine that cannot reach it."""
    machines.cluster.stop()
    code, said = machines.type(*(f"--lost={name}" for name in machines.cluster.nodes))
    assert code == 1 and "no node that answers has a majority" in said


def test_no_node_is_called_lost_where_none_can_be_reached(machines: Machines, step: str) -> None:
    machines.cluster.stop()
    code, said = machines.type()
    assert (code, "no node answers here" in said, "--status" in said, "--lost" in said) == (1, True, True, False)
    assert "may be old" not in said


def saved_status(machines: Machines, *options: str) -> Path:
    path = machines.here / "status.json"
    path.write_text(machines.cluster.run("status", "--output", "json", *options).stdout)
    return path


def test_a_status_from_elsewhere_replaces_asking_the_nodes(machines: Machines, step: str) -> None:
    status = saved_status(machines)
    machines.cluster.stop()
    assert machines.type("--status", str(status)) == (0, step)


def test_a_status_from_before_the_previous_step_is_refused(machines: Machines) -> None:
    status = saved_status(machines)
    assert machines.type("--status", str(status)) == (0, "Step 1 of 3")
    code, said = machines.type("--status", str(status))
    assert code == 1 and "vpn-1 does not use the new CA yet" in said
    assert "--status says, and it may be old. Take a fresh one with `raftstore status --output json`" in said


def test_a_status_must_cover_all_nodes(machines: Machines, step: str) -> None:
    code, said = machines.type("--status", str(saved_status(machines, "--node", "vpn-1")))
    assert code == 1 and "vpn-2 is connected to other nodes, but does not answer" in said
    assert "may be old" in said


def test_a_status_may_show_a_lost_node(machines: Machines, step: str) -> None:
    machines.cluster.stop("vpn-3")
    machines.cluster.gone.add("vpn-3")
    status = str(saved_status(machines))
    assert "add --lost vpn-3" in machines.type("--status", status)[1]
    assert machines.type("--status", status, "--lost", "vpn-3") == (0, step)


def test_a_status_does_not_hide_a_member_that_cluster_conf_lacks(machines: Machines, step: str) -> None:
    status = saved_status(machines)
    forget(Target(machines.cluster.path), "vpn-3")
    code, said = machines.type("--status", str(status))
    assert code == 1 and "vpn-3 belongs to the cluster, but cluster.conf has no [[node]] table for it" in said


@pytest.mark.parametrize(
    "text",
    [
        "",
        "NODE  ROLE",
        "[]",
        "[" * 100_000,
        json.dumps({"outcome": "invalid"}),
        json.dumps({"nodes": [{"node": "vpn-1"}]}),
    ],
    ids=["empty", "table", "list", "nested", "error", "incomplete"],
)
def test_other_input_than_a_status_changes_nothing(machines: Machines, text: str) -> None:
    (machines.here / "status.json").write_text(text)
    code, said = machines.type("--status", str(machines.here / "status.json"))
    assert code == 2 and "is not the output of `raftstore status --output json`" in said
    assert not list(machines.here.glob("ca-new*"))


def test_a_status_that_is_not_utf_8_is_refused(machines: Machines) -> None:
    (machines.here / "status.json").write_bytes(b'{"nodes": [{"node": "vpn\x961", "unanswered": "down"}]}')
    code, said = machines.type("--status", str(machines.here / "status.json"))
    assert code == 2 and "status.json: line 1: this text is not UTF-8" in said
