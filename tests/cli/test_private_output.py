"""A command that prints a secret makes a redirected standard output private first."""

import stat

import pytest

from raftstore.testing.waiting import wait_until
from tests.cli.ending_rig import Desk, wait_for
from tests.cli.wireguard_rig import table

pytestmark = pytest.mark.real_clock

REFUSING = "import os\ndef refuse(*_):\n    raise PermissionError\nos.fchmod = refuse\n"
IGNORING = "import os\nos.fchmod = lambda *_: None\n"


@pytest.fixture
def desk(gateways, monkeypatch):
    assert gateways.run("wireguard", "add", "alice", "--preshared-key").exit_code == 0
    desk = Desk(gateways, monkeypatch)
    (desk.directory / "out").touch()
    (desk.directory / "out").chmod(0o644)
    return desk


def start(desk, command, **options):
    with (desk.directory / "out").open("wb") as file:
        return desk.start(command.split(), stdout=file, **options)


def output(desk):
    path = desk.directory / "out"
    return stat.S_IMODE(path.stat().st_mode), path.read_bytes()


@pytest.mark.parametrize(
    "command",
    [
        "wireguard add bob",
        "wireguard add bob -o json",
        "wireguard set alice --new-key",
        "wireguard show alice",
        "wireguard export",
        "snapshot save - --node vpn-1",
    ],
)
def test_a_secret_goes_into_a_private_file(desk, command):
    ended = wait_for(start(desk, command))
    mode, content = output(desk)
    assert (ended.status, mode, bool(content)) == (0, 0o600, True), ended.stderr


def test_the_token_of_the_page_goes_into_a_private_file(desk):
    with start(desk, "page", DISPLAY="", WAYLAND_DISPLAY="") as process:
        try:
            wait_until(lambda: b"http://" in output(desk)[1])
        finally:
            process.kill()
    assert output(desk)[0] == 0o600


@pytest.mark.parametrize(("options", "mode"), [("--values", 0o600), ("", 0o644)])
def test_a_dump_of_the_log_is_private_only_with_values(desk, options, mode):
    wait_for(start(desk, f"wal dump . -o json {options}"))
    assert output(desk)[0] == mode


def test_the_name_of_a_clients_file_is_no_secret(desk):
    assert wait_for(start(desk, "wireguard add bob --file bob.conf")).status == 0
    assert output(desk)[0] == 0o644


@pytest.mark.parametrize("prelude", [REFUSING, IGNORING], ids=["another owner", "a file system without modes"])
def test_nothing_changes_if_the_file_stays_readable(desk, prelude):
    before = table(desk.cluster)
    ended = wait_for(start(desk, "wireguard add bob", prelude=prelude))
    assert (ended.status, "open to other users" in ended.stderr) == (1, True)
    assert (output(desk), table(desk.cluster)) == ((0o644, b""), before)
