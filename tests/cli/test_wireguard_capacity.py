"""A full range or table reports the expired clients and lets them be removed, and their dates survive a migration."""

import json
import time

import pytest

from raftstore import Table
from raftstore.members import LEVEL_MAX
from raftstore.protocol import ops
from raftstore.wireguard.clients.entry import CLIENTS, DISABLED, ClientEntry
from raftstore.wireguard.clients.expiry import Expiry, expiring, expiry_of, storing
from raftstore.wireguard.clients.keys import new_key, public_key
from tests.cli.wireguard_rig import without_retired
from tests.support.fake_node import first_map

SERVER_KEY = new_key()
PAST, FUTURE = 1_700_000_000, 4_070_908_800
ADVICE = "raftstore wireguard remove --expired"


class ClientCommands:
    def __init__(self, cluster):
        self.run, self.json = cluster.run, cluster.json
        self._cluster = cluster
        self._node = cluster.nodes["vpn-1"]
        self._count = 0
        self.use_range("10.8.0.0/16")
        (cluster.path.parent / "server.key").write_text(SERVER_KEY + "\n")
        cluster.maps.append(first_map()._replace(level=LEVEL_MAX))

    def use_range(self, clients):
        nodes = self._cluster.path.read_text().partition("[wireguard]")[0]
        self._cluster.path.write_text(f'{nodes}[wireguard]\naddress = "198.51.100.10"\nclients = ["{clients}"]\n')

    @property
    def entries(self):
        return dict(self._node.shared_table.entries)

    def write(self, changes):
        entries = {name: value for name, value in (self.entries | changes).items() if value is not None}
        self._node.shared_table = Table(self._node.shared_table.version + 1, entries)

    def add(self, name, at_s=None, *, expired=False, prefix=CLIENTS):
        self._count += 1
        entry = ClientEntry(public_key(new_key()), (f"10.8.0.{self._count}",), public_key(SERVER_KEY))
        expiry = at_s and Expiry(entry.key, at_s)
        self.write({prefix + name: entry.pack()} | storing({}, name, expiry))
        if expired:
            self.write(expiring(self.entries, name, expiry))

    def fill(self, count=ops.TABLE_ENTRIES_MAX):
        self.write({f"other/{number}": b"" for number in range(count - len(self.entries))})

    def states(self, *options):
        clients = self.json("wireguard", "list", *options)["clients"]
        return {client["client"]: (client["state"], client["expires_at"]) for client in clients}

    def import_(self, text):
        path = self._cluster.path.with_name("server-file")
        path.write_text(text)
        return self.run("wireguard", "import", str(path))


@pytest.fixture
def site(cluster):
    return ClientCommands(cluster)


@pytest.fixture
def mixed(site):
    site.add("gone", PAST, expired=True)
    site.add("early", FUTURE, expired=True)
    site.add("overdue", PAST)
    site.add("off", PAST, prefix=DISABLED)
    site.add("guest", FUTURE)
    site.add("staff")
    return site


def test_a_range_full_of_expired_clients_names_them_and_one_command_makes_room(site):
    site.use_range("10.8.0.0/30")
    site.add("one", PAST, expired=True)
    site.add("two", PAST, expired=True)
    refused = site.run("wireguard", "add", "three")
    assert refused.exit_code != 0 and "2 clients have expired" in refused.stderr and ADVICE in refused.stderr
    assert site.run("wireguard", "remove", "--expired").stdout == "Removed 2 expired clients.\n"
    assert without_retired(site.entries) == {}
    assert site.run("wireguard", "add", "three").exit_code == 0


def test_only_clients_that_a_gateway_and_this_machine_consider_expired_are_removed(mixed):
    assert list(mixed.states("--expired")) == ["early", "gone"]
    result = mixed.run("wireguard", "remove", "--expired", "-o", "json")
    assert json.loads(result.stdout) == {"removed_clients": ["gone"]} and "early" in result.stderr
    assert list(mixed.states()) == ["early", "guest", "off", "overdue", "staff"]
    assert mixed.json("wireguard", "remove", "--expired") == {"removed_clients": []}


def test_many_expired_clients_are_removed_in_several_operations(site, cluster):
    cluster.maps.append(cluster.maps[-1].with_settings({"limits.entry_bytes_max": 4_096}))
    for number in range(50):
        site.add(f"guest{number}", PAST, expired=True)
    assert len(site.json("wireguard", "remove", "--expired")["removed_clients"]) == 50
    assert without_retired(site.entries) == {}


def test_a_client_extended_during_the_removal_is_kept(site, cluster, monkeypatch):
    site.add("alice", PAST, expired=True)
    node = cluster.nodes["vpn-1"]
    change = node.change_table

    async def overtaken(version, changes):
        site.write(storing(site.entries, "alice", expiry_of(site.entries, "alice")._replace(at_s=FUTURE)))
        return await change(version, changes)

    monkeypatch.setattr(node, "change_table", overtaken)
    assert site.json("wireguard", "remove", "--expired") == {"removed_clients": []}
    assert DISABLED + "alice" in site.entries


@pytest.mark.parametrize(
    "words", [("remove",), ("remove", "gone", "--expired"), ("enable",), ("enable", "off", "--expired-early")]
)
def test_a_command_takes_either_a_name_or_its_flag(mixed, words):
    before = mixed.entries
    assert mixed.run("wireguard", *words).exit_code == 2 and mixed.entries == before


def test_one_command_enables_the_clients_that_expired_early_and_no_others(mixed):
    mixed.add("early2", FUTURE, expired=True)
    mixed.add("locked", FUTURE, prefix=DISABLED)
    before = mixed.states()
    assert mixed.json("wireguard", "enable", "--expired-early") == {"enabled_clients": ["early", "early2"]}
    assert mixed.states() == before | dict.fromkeys(("early", "early2"), ("waiting", FUTURE))


@pytest.mark.parametrize(
    "words", [("add", "new"), ("set", "staff", "--expires", "1d"), ("set", "staff", "--label", "x")]
)
def test_a_full_table_counts_the_expired_clients(mixed, words):
    mixed.fill()
    refused = mixed.run("wireguard", *words)
    assert refused.exit_code != 0 and "1 client has expired" in refused.stderr and ADVICE in refused.stderr


def test_a_table_over_its_limit_allows_updates_and_removals(mixed):
    mixed.fill(ops.TABLE_ENTRIES_MAX + 3)
    for words in (
        ("disable", "guest"),
        ("enable", "guest"),
        ("set", "guest", "--new-key", "--expires", "1d"),
        ("rotate-key", "--yes"),
        ("remove", "staff"),
        ("remove", "--expired"),
    ):
        result = mixed.run("wireguard", *words)
        assert result.exit_code == 0, result.output


def wg_easy(**clients):
    described = {
        name: {"name": name, "address": f"10.8.0.{number}", "publicKey": public_key(new_key()), "enabled": True} | more
        for number, (name, more) in enumerate(clients.items(), start=2)
    }
    return json.dumps({"server": {"privateKey": SERVER_KEY, "address": "10.8.0.1"}, "clients": described}, indent=1)


def test_the_dates_of_wg_easy_are_imported(site):
    past, future = {"expiredAt": "2023-11-14T22:13:20.000Z"}, {"expiredAt": "2099-01-01T00:00:00.999Z"}
    off = {"enabled": False}
    text = wg_easy(guest=future, late=past, gone=past | off, off=future | off, staff={"expiredAt": None})
    assert site.import_(text).exit_code == 0
    assert site.states() == {
        "guest": ("waiting", FUTURE),
        "late": ("expired", PAST),
        "gone": ("expired", PAST),
        "off": ("disabled", FUTURE),
        "staff": ("waiting", None),
    }
    assert "5 already present" in site.import_(text).stdout

    site.run("wireguard", "set", "guest", "--expires", "never")
    again = site.import_(text)
    assert again.exit_code == 6 and "raftstore wireguard set guest --expires 2099-01-01T00:00:00Z" in again.stderr


@pytest.mark.parametrize("date", ["soon", "30d", "2099-13-01T00:00:00Z", "1969-01-01T00:00:00Z", 17])
def test_an_unreadable_wg_easy_date_grants_no_access(site, date):
    result = site.import_(wg_easy(guest={"expiredAt": date}))
    assert result.exit_code == 2 and "expiredAt" in result.stderr and site.entries == {}


def test_an_import_skips_a_client_whose_date_does_not_fit(site):
    site.fill(ops.TABLE_ENTRIES_MAX - 1)
    result = site.import_(wg_easy(guest={"expiredAt": "2099-01-01T00:00:00.000Z"}))
    assert result.exit_code == 6 and "is full" in result.stderr and site.states() == {}


def test_dates_and_states_survive_export_and_import(mixed):
    before, text = mixed.states(), mixed.run("wireguard", "export").stdout
    assert "6 already present" not in mixed.import_(text).stdout  # No gateway has disabled the overdue client yet.
    mixed.write(dict.fromkeys(mixed.entries))
    assert mixed.import_(text).exit_code == 0
    assert mixed.states() == before | {"overdue": ("expired", PAST)}


def test_a_date_that_has_passed_since_the_export_counts_and_a_damaged_one_grants_no_access(site):
    site.add("guest", FUTURE)
    text = site.run("wireguard", "export").stdout
    site.write(dict.fromkeys(site.entries))
    assert site.import_(text.replace("2099-01-01", "2099-01-41")).exit_code == 6 and site.entries == {}
    assert site.import_(text.replace("2099-01-01", "2020-01-01")).exit_code == 0
    state, expires_at = site.states()["guest"]
    assert state == "expired" and expires_at < time.time()
