"""`raftstore wireguard rotate-key` loses no key, wherever it is interrupted and whoever runs it."""

import itertools
import os
import re
import shutil
import stat
from pathlib import Path

import orjson
import pytest
from click.testing import CliRunner

from raftstore.cli.main import main
from raftstore.errors import OutcomeUnknown, Unavailable
from raftstore.install import read_bundle
from raftstore.manage.wireguard.key_files import KeyFiles
from raftstore.protocol.gateway_names import ROTATED_KEY
from raftstore.transport.certs import create_ca, issue_node
from raftstore.types import OpId, Reason, Table
from raftstore.wireguard.clients.entry import CLIENTS, DISABLED, ClientEntry, all_clients_in
from raftstore.wireguard.clients.keys import PresharedKeySeal, new_key, new_preshared_key, public_key, read_key
from tests.cli.wireguard_rig import SERVER, SERVER_KEY
from tests.support.fake_cluster import cli

SECRETS = {f"client-{number}": new_preshared_key() for number in range(9)}  # They need several operations.


class Office:
    """Gateways that run with SERVER_KEY, their bundles, and clients of all kinds."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.node = cluster.nodes["vpn-1"]
        self.key_file = cluster.path.with_name("server.key")
        cluster.maps.append(cluster.maps[-1].with_settings({"limits.entry_bytes_max": 4_096}))
        authority = create_ca("test")
        authority.write(cluster.path.with_name("ca.pem"), cluster.path.with_name("ca.key"))
        for name in cluster.nodes:
            files = (cluster.path.with_name(f"{name}.{ending}") for ending in ("pem", "key"))
            issue_node(authority, "test", name).write(*files)
        assert cluster.run("bundle").exit_code == 0
        self.restart(*cluster.nodes)
        entries = {CLIENTS + "plain": ClientEntry(public_key(new_key()), ("10.0.1.99",), SERVER).pack()}
        for number, (name, secret) in enumerate(SECRETS.items()):
            key = public_key(new_key())
            sealed = PresharedKeySeal(SERVER_KEY).seal(secret, key)
            entry = ClientEntry(key, (f"10.0.1.{number + 1}",), SERVER, "a label", sealed)
            entries[(CLIENTS if number else DISABLED) + name] = entry.pack()
        self.node.shared_table = Table(1, entries)

    @property
    def entries(self):
        return self.node.shared_table.entries

    def restart(self, *names):
        for name in names:
            self.cluster.nodes[name].extra_status = {"settings": {"public_key": public_key(read_key(self.key_file))}}

    def rotate(self, *options):
        return self.cluster.run("wireguard", "rotate-key", *options)

    def files(self):
        return {path.name: path.read_bytes() for path in self.key_file.parent.glob("*") if path.is_file()}

    def copy(self, directory):
        """Return the options for a second machine with the current key file."""
        directory.mkdir()
        shutil.copy(self.key_file, directory)
        text = self.cluster.path.read_text().replace("unix:", f"unix:{self.key_file.parent}/")
        (directory / "cluster.conf").write_text(text)
        return "--config", str(directory / "cluster.conf")

    def check_nothing_is_lost(self):
        known = KeyFiles(self.key_file).all_keys()
        assert SERVER in known
        clients = all_clients_in(self.entries)
        for name, secret in SECRETS.items():
            entry = clients[name]
            assert PresharedKeySeal(known[entry.server_key]).open(entry.sealed_key, entry.key) == secret

    def check_is_rotated(self):
        """Return the new public key."""
        self.check_nothing_is_lost()
        key = read_key(self.key_file)
        assert {entry.server_key for entry in all_clients_in(self.entries).values()} == {public_key(key)}
        for name in self.cluster.nodes:
            assert read_bundle(self.key_file.with_name(f"{name}.bundle")).files["server.key"] == f"{key}\n".encode()
        assert "server.key.new" not in self.files()
        return public_key(key)


@pytest.fixture
def office(gateways):
    return Office(gateways)


def without_keys(entries):
    return {name: entry._replace(server_key="", sealed_key="") for name, entry in all_clients_in(entries).items()}


def test_only_the_key_changes_and_the_next_steps_are_printed(office):
    later = orjson.dumps(orjson.loads(office.entries[CLIENTS + "plain"]) | {"later": 1})
    before = office.entries | {CLIENTS + "plain": later}
    office.node.shared_table = Table(2, before)
    output = office.rotate("--yes").stdout
    public = office.check_is_rotated()
    assert public != SERVER and f"PublicKey = {public}\n" in output and "10 clients" in output
    assert re.findall(r"install - < \S+/(\S+)\n.*restart raftstore@(\S+)", output) == [
        (f"{name}.bundle", name) for name in office.cluster.nodes
    ]
    assert office.entries.keys() == {*before, ROTATED_KEY} and without_keys(office.entries) == without_keys(before)
    assert orjson.loads(office.entries[CLIENTS + "plain"])["later"] == 1
    assert [stat.S_IMODE(path.stat().st_mode) for path in office.key_file.parent.glob("server.key*")] == [0o600] * 2
    shown = office.cluster.run("wireguard", "show", "client-0").stdout
    assert f"PublicKey = {public}\nPresharedKey = {SECRETS['client-0']}\n" in shown


def test_it_asks_for_confirmation(office):
    before = office.files(), office.entries
    arguments = ["wireguard", "rotate-key", "--config", str(office.cluster.path)]
    refused = CliRunner().invoke(main, arguments, input="n\n")
    assert refused.exit_code == 1 and "disconnects ALL clients" in refused.stderr
    assert (office.files(), office.entries) == before
    assert CliRunner().invoke(main, arguments, input="y\n").exit_code == 0
    assert office.check_is_rotated() != SERVER


class Interruption:
    """Fails one write to a file or to the table, before or after it takes effect."""

    def __init__(self, office, monkeypatch, number):
        self.place = None
        self._left = number
        replace, change_table = os.replace, office.node.change_table

        def replacing(path, target, **directories):
            self._pass(f"before {Path(target).name}", KeyboardInterrupt())
            replace(path, target, **directories)
            self._pass(f"after {Path(target).name}", OSError("the disk is full"))

        async def changing(version, changes):
            self._pass("before the table", Unavailable(Reason.NO_QUORUM))
            version = await change_table(version, changes)
            self._pass("after the table", OutcomeUnknown(OpId("vpn-1", 1, 1)))
            return version

        monkeypatch.setattr(os, "replace", replacing)
        monkeypatch.setattr(office.node, "change_table", changing)

    def _pass(self, place, problem):
        self._left -= 1
        if self._left == -1:
            self.place = place
            raise problem


def test_it_can_be_rerun_after_an_interruption_at_each_step(office):
    files, table = office.files(), office.node.shared_table
    places = []
    for number in itertools.count():
        for name in office.files().keys() - files.keys():
            office.key_file.with_name(name).unlink()
        for name, content in files.items():
            office.key_file.with_name(name).write_bytes(content)
        office.node.shared_table = table
        with pytest.MonkeyPatch.context() as monkeypatch:
            interruption = Interruption(office, monkeypatch, number)
            first = office.rotate("--yes")
        if interruption.place is None:
            break
        places.append(interruption.place)
        has_begun = ROTATED_KEY in office.entries
        assert first.exit_code != 0 and "Nothing was changed" not in first.stderr
        assert not has_begun or "Run the same command here again" in first.stderr
        office.check_nothing_is_lost()
        assert office.rotate(*(() if has_begun else ("--yes",))).exit_code == 0, places
        assert office.check_is_rotated() != SERVER and len(KeyFiles(office.key_file).all_keys()) == 2
    assert places.count("after the table") >= 2
    assert {"after server.key.new", "before server.key", "after server.key", "after vpn-3.bundle"} <= set(places)


def test_no_further_key_is_generated_until_all_running_gateways_have_the_new_one(office):
    office.rotate("--yes")
    public = office.check_is_rotated()
    entries = office.entries
    office.restart("vpn-1", "vpn-3")
    again = office.cluster.json("wireguard", "rotate-key", "--yes")
    assert (again["public_key"], list(again["gateways"]), office.entries) == (public, ["vpn-2"], entries)
    office.restart("vpn-2")
    assert office.rotate().exit_code == 1 and office.check_is_rotated() == public
    office.rotate("--yes")
    assert KeyFiles(office.key_file).all_keys().keys() - {office.check_is_rotated()} == {SERVER, public}


def test_a_machine_with_the_old_key_changes_nothing_while_the_gateways_still_have_it(office, tmp_path):
    other = office.copy(tmp_path / "other")
    office.rotate("--yes")
    entries = office.entries
    for command in (("add", "bob"), ("set", "plain", "--preshared-key"), ("rotate-key", "--yes")):
        refused = cli("wireguard", *command, *other)
        assert (
            refused.exit_code == 1
            and "is not the key that `raftstore wireguard rotate-key` generated" in refused.stderr
        )
    assert office.entries == entries
    assert f"PublicKey = {office.check_is_rotated()}" in office.cluster.run("wireguard", "add", "bob").stdout


@pytest.mark.parametrize("is_rotation", [False, True])
def test_concurrent_changes_are_preserved(office, monkeypatch, is_rotation):
    change = office.node.change_table
    foreign = public_key(new_key())
    late = ClientEntry(public_key(new_key()), ("10.0.1.98",), foreign if is_rotation else SERVER)
    theirs = {CLIENTS + "late": late.pack(), CLIENTS + "plain": None}
    theirs |= {ROTATED_KEY: foreign.encode()} if is_rotation else {}

    async def overtaken(version, changes):
        monkeypatch.setattr(office.node, "change_table", change)
        await change(version, theirs)
        return await change(version, changes)

    monkeypatch.setattr(office.node, "change_table", overtaken)
    result = office.rotate("--yes")
    assert CLIENTS + "plain" not in office.entries
    if is_rotation:
        assert result.exit_code == 1 and office.node.shared_table.version == 2
        assert read_key(office.key_file) == SERVER_KEY
    else:
        assert all_clients_in(office.entries)["late"].server_key == office.check_is_rotated()


def test_a_second_command_in_the_same_directory_is_refused(office):
    with KeyFiles(office.key_file).locked():
        assert "another command is rotating" in office.rotate("--yes").stderr
    assert ROTATED_KEY not in office.entries


@pytest.mark.parametrize(("do_gateways_tell", "said"), [(True, "is not the gateways' key"), (False, "would be lost")])
def test_a_wrong_key_file_changes_nothing(office, do_gateways_tell, said):
    for node in () if do_gateways_tell else office.cluster.nodes.values():
        node.extra_status = {}
    office.key_file.write_text(new_key())
    before = office.files(), office.entries
    refused = office.rotate("--yes")
    assert refused.exit_code == 1 and said in refused.stderr and (office.files(), office.entries) == before


def test_the_clients_of_a_restored_backup_get_the_current_key(office):
    backup = office.node.shared_table
    office.rotate("--yes")
    office.restart(*office.cluster.nodes)
    public = office.check_is_rotated()
    office.node.shared_table = backup
    assert office.cluster.json("wireguard", "rotate-key", "--yes")["gateways"] == {}
    assert office.check_is_rotated() == public


def test_a_previous_key_can_be_restored(office):
    office.rotate("--yes")
    [former] = office.key_file.parent.glob("server.key.former-*")
    shutil.copy(former, office.key_file.with_name("server.key.new"))
    assert office.cluster.json("wireguard", "rotate-key", "--yes")["gateways"] == {}
    assert office.check_is_rotated() == SERVER


def test_without_bundles_it_says_which_file_to_copy(office, tmp_path):
    other = office.copy(tmp_path / "other")
    assert f"Copy {tmp_path}/other/server.key to vpn-2." in cli("wireguard", "rotate-key", "--yes", *other).stdout
