"""examples/openvpn/hook against fake management sockets. A release succeeds only if no instance can have the client."""

import contextlib
import itertools
import json
import os
import shlex
import socket
import subprocess
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftstore.hook.comparison import Connections, parse_list
from raftstore.system.programs import which
from raftstore.testing.waiting import PATIENCE_S, wait_until
from tests.examples.openvpn_steps import FAULTS, with_each_fault

HOOK = Path(__file__).parents[2] / "examples" / "openvpn" / "hook"
ALICE = '{"session_id":"alice","state":"ATTACHED"}\n'
ANY_BYTES = "surrogateescape"
NO_PROCESS = 5_000_000  # Linux has no such process ids.

pytestmark = pytest.mark.skipif(which("nc") is None, reason="netcat-openbsd must be installed")


def row(name: str, number: int = 0, *, since: int = 50, real: str = "192.0.2.7:4000", virtual: str = "10.8.0.2") -> str:
    """Return a client's line in the output of `status 3`."""
    return "\t".join(["CLIENT_LIST", name, real, virtual, "", "0", "0", "-", str(since), "UNDEF", str(number)])


class FakeOpenVpn:
    """Answers one management client at a time. Like OpenVPN, it replaces any socket that has its path."""

    def __init__(self, path: Path, pid: int, clients: set[str]) -> None:
        self.path = path
        self.pid = pid
        self.clients = clients
        self.numbers = {name: number for number, name in enumerate(sorted(clients))}
        self.connecting: set[str] = set()  # `kill` finds these, but `status` does not list them.
        self.more_rows: list[str] = []
        self.sent_away: list[int] = []
        self.is_mute = False
        self.knows_addresses = True  # A dual-stack socket cannot kill a client by its address.
        self.running = threading.Event()
        self.running.set()
        path.unlink(missing_ok=True)
        self._listener = socket.create_server(str(path), family=socket.AF_UNIX)
        self._thread = threading.Thread(target=self._serve)
        self._thread.start()

    def crash(self) -> None:
        """Exit, and leave the socket's file behind."""
        self.running.set()
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._thread.join()
        self._listener.close()

    def _serve(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                connection, _ = self._listener.accept()
                self.running.wait()
                with contextlib.suppress(ConnectionError), connection, connection.makefile(errors=ANY_BYTES) as lines:
                    for line in lines:
                        if not self.is_mute:
                            connection.sendall(
                                f"{self._answer(shlex.split(line, comments=True))}\r\n".encode(errors=ANY_BYTES)
                            )

    def _answer(self, words: list[str]) -> str:
        match words:
            case ["pid"]:
                return f"SUCCESS: pid={self.pid}"
            case ["status", "3"]:
                rows = (row(name, self.numbers[name], real=self._address(name)) for name in sorted(self.clients))
                return "\r\n".join([*rows, *self.more_rows, "END"])
            case ["client-kill", number, "RESTART,[PN]"]:
                self.sent_away.append(int(number))
            case ["kill", address] if ":" in address:
                return self._kill_at(address) if self.knows_addresses else "ERROR: error parsing IP address"
            case ["kill", name]:
                self.clients.discard(name)
                self.connecting.discard(name)
                self.more_rows = [line for line in self.more_rows if line.split("\t")[1] != name]
                return f"SUCCESS: common name '{name}' found, 1 client(s) killed"
        return ""

    def _kill_at(self, address: str) -> str:
        before = len(self.clients) + len(self.more_rows)
        self.clients -= {name for name in self.clients if self._address(name) == address}
        shown = address.replace("udp:", "udp4:")  # as in OpenVPN 2.7
        self.more_rows = [line for line in self.more_rows if line.split("\t")[2] != shown]
        killed = before - len(self.clients) - len(self.more_rows)
        return f"SUCCESS: {killed} client(s) at address {address} killed" if killed else "ERROR: client not found"

    def _address(self, name: str) -> str:
        return f"192.0.2.1:{self.numbers[name] + 1}"


class Machine:
    """A directory that stands for /run, with its instances of OpenVPN."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.instances: list[FakeOpenVpn] = []
        self._pids = itertools.count(NO_PROCESS)
        self.environment = {"PATH": f"{directory}:/usr/bin:/bin", "OPENVPN_SOCKET": f"{directory}/openvpn.sock"}
        (directory / "sleep").symlink_to(str(which("true")))  # The fakes have no client to notify.

    def openvpn(self, suffix: str, *clients: str) -> FakeOpenVpn:
        instance = FakeOpenVpn(self.directory / f"openvpn.sock{suffix}", next(self._pids), set(clients))
        self.instances.append(instance)
        return instance

    def start_hook(self, action: str, session: str = ALICE) -> subprocess.Popen[str]:
        (self.directory / "session").write_text(session)
        with (self.directory / "session").open() as stdin:
            return subprocess.Popen(
                [HOOK, action],
                env=self.environment,
                stdin=stdin,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                errors="replace",
            )

    def failure(self, action: str, session: str = ALICE) -> str | None:
        """Run the hook, and return its message if it fails."""
        hook = self.start_hook(action, session)
        message = "".join(hook.communicate(timeout=PATIENCE_S))
        return message if hook.returncode else None

    def listed(self) -> Connections:
        with self.start_hook("list", "") as hook:
            return parse_list(hook.communicate(timeout=PATIENCE_S)[0].encode())

    def known_pids(self) -> set[int]:
        """Return the instances at which client-connect admits clients."""
        return {int(path.suffix[1:]) for path in self.directory.glob("openvpn.sock@*.*")}


@pytest.fixture
def machine() -> Iterator[Machine]:
    with tempfile.TemporaryDirectory() as directory:  # `tmp_path` may be too long for a socket.
        machine = Machine(Path(directory))
        yield machine
        for instance in machine.instances:
            instance.crash()


@pytest.mark.parametrize(("action", "left"), [("release", {"bob"}), ("reset", set())])
def test_the_clients_of_every_instance_are_stopped(machine: Machine, action: str, left: set[str]) -> None:
    instances = [machine.openvpn(suffix, "alice", "bob") for suffix in ("", ".tcp")]
    assert machine.failure(action) is None
    assert [instance.clients for instance in instances] == [left, left]


def test_a_client_that_is_still_connecting_is_stopped(machine: Machine) -> None:
    machine.openvpn("")
    tcp = machine.openvpn(".tcp")
    tcp.connecting.add("alice")
    assert machine.failure("release") is None
    assert not tcp.connecting


def test_only_instances_that_have_answered_are_known(machine: Machine) -> None:
    udp = machine.openvpn("")
    machine.openvpn(".tcp").is_mute = True
    unrelated = machine.openvpn("-office", "alice")
    assert "has not confirmed the reset" in str(machine.failure("reset"))
    assert machine.known_pids() == {udp.pid}
    assert unrelated.clients == {"alice"}


@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_known_instance_is_reached_without_its_socket(machine: Machine, is_replaced: bool) -> None:
    first = machine.openvpn("", "alice")
    assert machine.failure("check") is None
    first.path.unlink()
    if is_replaced:
        machine.openvpn("")
    assert machine.failure("release") is None
    assert not first.clients


@pytest.mark.parametrize("action", ["release", "reset", "check", "list"])
def test_an_instance_whose_socket_was_taken_before_it_was_known_fails_the_hook(machine: Machine, action: str) -> None:
    machine.openvpn("", "alice")
    second = machine.openvpn("")
    assert "its own management socket" in str(machine.failure(action))
    assert machine.known_pids() == {second.pid}


def test_a_running_instance_without_any_file_fails_a_release(machine: Machine) -> None:
    machine.openvpn("", "alice")
    assert machine.failure("check") is None
    for path in machine.directory.glob("openvpn.sock*"):
        path.unlink()
    assert "cannot be reached" in str(machine.failure("release"))
    assert not machine.known_pids()


def test_a_known_instance_that_does_not_answer_fails_a_release(machine: Machine) -> None:
    machine.openvpn("")
    tcp = machine.openvpn(".tcp", "alice")
    assert machine.failure("check") is None
    tcp.is_mute = True
    assert "has not confirmed the release" in str(machine.failure("release"))


def test_a_release_waits_for_a_paused_instance(machine: Machine) -> None:
    paused, other = machine.openvpn("", "alice"), machine.openvpn(".tcp", "alice")
    paused.running.clear()
    with machine.start_hook("release") as hook:
        try:
            wait_until(lambda: not other.clients or hook.poll() is not None)
            assert hook.poll() is None
        finally:
            paused.running.set()
    assert hook.returncode == 0
    assert not paused.clients


def test_an_instance_that_has_crashed_has_no_clients_and_its_successor_becomes_known(machine: Machine) -> None:
    first = machine.openvpn("", "alice")
    assert machine.failure("check") is None
    first.crash()
    assert machine.failure("release") is None
    assert "no OpenVPN is running" in str(machine.failure("check"))
    assert not list(machine.directory.glob("openvpn.sock@*"))
    second = machine.openvpn("")
    assert machine.failure("check") is None
    assert machine.known_pids() == {second.pid}


def test_a_release_without_a_session_fails(machine: Machine) -> None:
    machine.openvpn("", "alice")
    assert "needs a session" in str(machine.failure("release", ""))


def test_a_release_fails_if_a_program_is_missing(machine: Machine) -> None:
    machine.openvpn("", "alice")
    (machine.directory / "nc").symlink_to(str(which("false")))
    assert "has not confirmed the release" in str(machine.failure("release"))


def as_input(**session: object) -> str:
    return json.dumps(session, separators=(",", ":"), ensure_ascii=False)


def test_the_list_has_the_connections_of_all_instances_and_tells_logins_apart(machine: Machine) -> None:
    assert machine.listed() == ({}, set())
    machine.openvpn("", "alice", "alice smith")
    machine.openvpn(".tcp", "alice").more_rows = [
        row("bob", 1, virtual=""),
        row("UNDEF", 2, virtual=""),
        row("bridged", 3, virtual=""),
        "ROUTING_TABLE\t02:00:00:00:00:01@0\tbridged\t192.0.2.7:4000",
    ]
    up, logging_in = machine.listed()
    assert {name: len(connections) for name, connections in up.items()} == {"alice": 2, "alice smith": 1, "bridged": 1}
    assert logging_in == {"bob"}


def test_ten_thousand_clients_are_listed_and_one_of_them_is_released(machine: Machine) -> None:
    instance = machine.openvpn("", *(f"client-{number}" for number in range(10_000)))
    assert machine.listed().up.keys() == instance.clients
    assert machine.failure("release", as_input(session_id="client-7")) is None
    assert len(instance.clients) == 9_999


@pytest.mark.parametrize(
    "name",
    ["alice smith", "alice ", "#12", "'s-office", "-n", "007", "*", 'alice"', "a\\n", "$(id)", "Zoë", "Zo\udceb"],
)
def test_exactly_the_named_client_is_released(machine: Machine, name: str) -> None:
    instance = machine.openvpn("", "alice", "7", name)
    number = instance.numbers[name]
    [(listed, connections)] = (item for item in machine.listed().up.items() if item[0] not in ("alice", "7"))
    session = as_input(session_id=listed, connections=[] if listed == name else list(connections))
    assert machine.failure("release", session) is None
    assert (instance.clients, instance.sent_away) == ({"alice", "7"}, [number])


@pytest.mark.parametrize("name", ["alice:", "UNDEF"])
def test_a_name_that_openvpn_would_misread_is_stopped_by_its_number(machine: Machine, name: str) -> None:
    instance = machine.openvpn("", name)
    instance.knows_addresses = False
    stray = as_input(session_id=name, connections=list(machine.listed().up[name]))
    assert "has not confirmed" in str(machine.failure("release", stray))
    assert (instance.clients, instance.sent_away) == ({name}, [0])
    instance.clients.clear()
    assert machine.failure("release", stray) is None


def alice(since: str = "60", remote: str = "192.0.2.7:4000", **more: object) -> str:
    return as_input(session_id="alice", binding={"transport_id": since, "proto": "udp", "remote": remote}, **more)


STRANGERS = [
    row("UNDEF", 7, since=59, real="192.0.2.8:1"),
    row("UNDEF", 8, since=60, real="192.0.2.8:2", virtual=""),
    row("bob", 9, since=60, real="192.0.2.8:3"),
]


@pytest.mark.parametrize(
    "connection",
    [
        row("UNDEF", 1, since=60),
        row("UNDEF", 1, since=60, real="198.51.100.1:1"),
        row("UNDEF", 1, since=60, real="udp4:192.0.2.7:4000"),
        row("UNDEF", 1, since=60, virtual=""),
        row("bob", 1, since=60),
    ],
    ids=["unnamed", "roamed", "2.7", "login", "renamed"],
)
def test_the_connection_of_the_binding_is_stopped_whatever_it_is_called(machine: Machine, connection: str) -> None:
    instance = machine.openvpn("")
    instance.more_rows = [connection, *STRANGERS]
    assert machine.failure("release", alice()) is None
    assert (instance.more_rows, instance.sent_away) == (STRANGERS, [1])


BOUND_S = 1_800_000_000
NEW_LOGIN = row("alice", 2, since=BOUND_S + 10, virtual="")
SPARING = alice(str(BOUND_S), spare_logins=True)


def test_a_release_that_spares_logins_leaves_a_new_one_alone(machine: Machine) -> None:
    instance = machine.openvpn("")
    instance.more_rows = [NEW_LOGIN]
    instance.connecting.add("alice")
    assert machine.failure("release", SPARING) is None
    assert (instance.more_rows, instance.connecting, instance.sent_away) == ([NEW_LOGIN], {"alice"}, [])
    assert machine.failure("release", alice(str(BOUND_S), value={"other": 1, "spare_logins": True})) is None
    assert not instance.more_rows


@pytest.mark.parametrize(
    "connection",
    [
        row("alice", 1),
        row("alice", 1, since=BOUND_S, real="198.51.100.1:1", virtual=""),
        row("UNDEF", 1, since=BOUND_S),
    ],
    ids=["up", "attached and roamed", "unnamed"],
)
def test_a_release_that_spares_logins_stops_every_other_connection(machine: Machine, connection: str) -> None:
    instance = machine.openvpn("")
    instance.more_rows = [connection, NEW_LOGIN]
    assert machine.failure("release", SPARING) is None
    assert connection not in instance.more_rows


@pytest.mark.parametrize(("transport_id", "remote"), [("tun0-7", "192.0.2.7:4000"), ("4000", "")])
def test_no_login_is_spared_that_could_be_the_bindings(machine: Machine, transport_id: str, remote: str) -> None:
    """A site's own connect script need not name its connection by the start time."""
    instance = machine.openvpn("")
    instance.more_rows = [row("alice", 1, since=60, virtual="")]
    assert machine.failure("release", alice(transport_id, remote, spare_logins=True)) is None
    assert not instance.more_rows


@pytest.mark.parametrize(("apart_s", "is_unsafe"), [(0, True), (600, True), (86_400, False)])
def test_only_unasked_connections_that_follow_closely_make_an_instance_unsafe(machine: Machine, apart_s, is_unsafe):
    instance = machine.openvpn("")
    for number, since in enumerate((50, 50 + apart_s)):
        instance.more_rows = [row("alice", number, since=since)]
        assert machine.failure("unasked", as_input(connections=list(machine.listed().up["alice"]))) is None
    assert instance.sent_away == [0, 1]
    assert ("keeps admitting clients" in (machine.failure("check") or "")) == is_unsafe


def test_an_unnamed_connection_that_was_listed_under_the_id_is_stopped(machine: Machine) -> None:
    instance = machine.openvpn("")
    instance.more_rows = [row("alice", 1, since=40)]
    connections = list(machine.listed().up["alice"])
    instance.more_rows = [row("UNDEF", 1, since=40), *STRANGERS]
    assert machine.failure("release", alice(connections=connections)) is None
    assert (instance.more_rows, instance.sent_away) == (STRANGERS, [1])


def test_a_release_fails_until_the_unnamed_connection_has_ended(machine: Machine) -> None:
    instance = machine.openvpn("")
    instance.more_rows = [row("UNDEF", 1, since=60, real="2001:db8::7"), *STRANGERS]
    assert "has not confirmed" in str(machine.failure("release", alice()))
    instance.more_rows.pop(0)
    assert machine.failure("release", alice()) is None
    assert (instance.more_rows, instance.sent_away) == (STRANGERS, [1])


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize(
    ("action", "count", "more"),
    [("release", 1, {}), ("release", 2, {}), ("release", 1, {"spare_logins": True}), ("reset", 2, {})],
)
def test_no_fault_lets_the_hook_succeed_while_the_client_is_left(machine: Machine, action, count, more, fault) -> None:
    instance = machine.openvpn("")
    connections = [row("UNDEF", 1, since=BOUND_S), row("alice", 2, real="192.0.2.7:1", virtual="")]

    def prepare() -> str:
        for path in machine.directory.glob("openvpn.sock@*"):
            path.unlink()
        instance.more_rows = connections[:count]
        return f"{alice(str(BOUND_S), **more)}\n"

    for step, done in with_each_fault(fault, [HOOK, action], machine.environment, prepare):
        if done.returncode == 0:
            assert not instance.more_rows, step
        else:
            assert step
            assert done.stderr or fault != "fails", step


@pytest.mark.parametrize("fault", FAULTS)
def test_no_fault_makes_a_list_look_complete_without_a_client(machine: Machine, fault: str) -> None:
    machine.openvpn("", "alice")
    assert machine.failure("check") is None
    for step, done in with_each_fault(fault, [HOOK, "list"], machine.environment, lambda: ""):
        assert "alice" in done.stdout or "end" not in done.stdout, step


@pytest.mark.parametrize(
    ("remote", "real"),
    [
        ("192.0.2.7:4000", "192.0.2.7:4000"),
        ("192.0.2.7:4000", "udp4:192.0.2.7:4000"),
        ("[2001:db8::7]:4000", "2001:db8::7"),
        ("[2001:db8::7]:4000", "udp6:[2001:db8::7]:4000"),
    ],
)
def test_only_the_login_whose_attach_has_failed_is_sent_away(machine: Machine, remote: str, real: str) -> None:
    instance = machine.openvpn("")
    instance.more_rows = [
        row("alice", 1, since=60, real=real, virtual=""),
        row("alice", 2, since=60, real=real),
        row("alice", 3, since=61, real=real, virtual=""),
        row("alice", 4, since=60, real="192.0.2.7:400", virtual=""),
        row("bob", 5, since=60, real=real, virtual=""),
    ]
    assert machine.failure("refuse", alice(remote=remote)) is None
    assert (len(instance.more_rows), instance.sent_away) == (5, [1])


def test_the_note_for_waiting_scripts_names_the_pending_logins(machine: Machine) -> None:
    machine.openvpn("", "alice").more_rows = [row("bob", 1, since=60, virtual=""), row("UNDEF", 2, virtual="")]
    assert machine.failure("check") is None
    [note] = machine.directory.glob("openvpn.sock@*.*")
    assert note.read_text() == "60 bob\n"


def test_a_directory_that_is_read_only_just_for_the_hook_is_no_problem(machine: Machine) -> None:
    machine.openvpn("", "alice").pid = os.getpid()
    machine.environment["OPENVPN_TMP_DIR"] = str(machine.directory)
    (machine.directory / "mktemp").write_text("#!/bin/sh\necho 'mktemp: Read-only file system' >&2; exit 1")
    (machine.directory / "mktemp").chmod(0o755)
    assert machine.failure("check") is None


@pytest.mark.parametrize(
    ("error", "state"), [("No space left on device", "full"), ("Read-only file system", "read-only")]
)
def test_the_check_says_why_nobody_can_be_admitted(machine: Machine, error: str, state: str) -> None:
    instance = machine.openvpn("", "alice")
    machine.environment["OPENVPN_TMP_DIR"] = str(machine.directory)
    (machine.directory / "mktemp").write_text(f"#!/bin/sh\necho 'mktemp: {error}' >&2; exit 1")
    (machine.directory / "mktemp").chmod(0o755)
    with machine.start_hook("check") as hook:
        said = hook.communicate(timeout=PATIENCE_S)[0]
    assert hook.returncode == 1
    assert said == f"OpenVPN cannot admit any client, because its tmp-dir {machine.directory} is {state}\n"
    assert machine.failure("release") is None
    assert not instance.clients


@pytest.mark.parametrize(
    ("since", "remote", "sent_away"),
    [
        ("50", "198.51.100.1:1", [[], [2, 3]]),  # It has roamed.
        ("60", "192.0.2.7:4000", [[1], [3]]),
        ("60", "[2001:db8::7]:4000", [[1], [2]]),
        ("70", "192.0.2.7:4000", [[1], [2, 3]]),
        ("80", "192.0.2.7:4000", [[], []]),
    ],
)
def test_only_the_connection_of_the_binding_stays(machine: Machine, since, remote, sent_away) -> None:
    udp, tcp = machine.openvpn("", "bob"), machine.openvpn(".tcp")
    udp.more_rows = [row("alice", 1), row("alice", 4, since=70, virtual="")]
    tcp.more_rows = [row("alice", 2, since=60), row("alice", 3, since=60, real="2001:db8::7")]
    session = {"session_id": "alice", "binding": {"transport_id": since, "remote": remote}}
    assert machine.failure("acquire", as_input(**session)) is None
    assert udp.sent_away == tcp.sent_away == []
    assert machine.failure("acquire", as_input(**session, connections=[])) is None
    assert [udp.sent_away, tcp.sent_away] == sent_away
