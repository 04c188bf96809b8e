"""`raftstore wireguard import`, `export` and `raftstore init --from`, as operators type them."""

import json
import random
import stat
import subprocess
from ipaddress import ip_network
from pathlib import Path

import pytest
from click.testing import CliRunner

from raftstore import Table
from raftstore.cli.main import main
from raftstore.config import ClusterConfig
from raftstore.errors import Unavailable
from raftstore.members import LEVEL_MAX
from raftstore.ownership.gateway_reports import GATEWAYS
from raftstore.types import Reason
from raftstore.wireguard.clients.entry import CLIENTS, DISABLED, ClientEntry, clients_in
from raftstore.wireguard.clients.keys import PresharedKeySeal, public_key
from raftstore.wireguard.clients.roster import Roster
from raftstore.wireguard.server_files.model import ServerPeer
from raftstore.wireguard.server_files.reading import read_server_file
from tests.support.fake_cluster import FakeCluster, cli
from tests.support.fake_node import first_map
from tests.wireguard.server_files.scenes import FOLDER, INTERFACE, PRIVATE, SAMPLES, SECRET, key, peer, read, result_of

each_sample = pytest.mark.parametrize("sample", SAMPLES, ids=lambda path: path.stem)

TABLE = """
[wireguard]
address = "203.0.113.10"
clients = ["192.0.2.0/24", "10.8.0.0/16", "2001:db8::/32"]
tunnel_addresses = ["192.0.2.1"]
"""
LEFT_OUT = {"saveconfig": "needs an address or a network", "sites-key-elsewhere": "is a default route"}
MACHINES = ("--host", "10.0.0.1", "--host", "10.0.0.2", "--witness", "10.0.0.9", "--address", "10.0.0.5")


class Gateways(FakeCluster):
    def __init__(self, directory):
        super().__init__(directory)
        self.path.write_text(self.path.read_text() + TABLE)
        self.key_file = directory / "server.key"
        self.key_file.write_text(PRIVATE)
        self.maps.append(first_map()._replace(level=LEVEL_MAX))
        self.node = self.nodes["vpn-1"]

    def import_(self, text, *options):
        path = self.path.with_name("wg0.conf")
        path.write_text(text, encoding="utf-8")
        return self.run("wireguard", "import", str(path), *options)

    def export(self):
        result = self.run("wireguard", "export")
        assert result.exit_code == 0, result.output
        return result.stdout

    def clients(self, prefix=CLIENTS):
        return clients_in(self.node.shared_table.entries, prefix)


@pytest.fixture
def gateways(tmp_path):
    made = Gateways(tmp_path)
    made.start()
    yield made
    made.close()


@pytest.fixture
def plans(monkeypatch):
    """Gains an item each time an import makes a plan."""
    made = []
    make = Roster.__init__
    monkeypatch.setattr(Roster, "__init__", lambda *arguments: made.append(make(*arguments)))
    return made


@pytest.fixture
def small_batches(gateways):
    """Gateways whose table changes by a few clients at a time."""
    gateways.maps.append(gateways.maps[-1].with_settings({"limits.entry_bytes_max": 4_096}))


def many(count):
    sections = (f"[Peer]\nPublicKey = {key(i)}\nAllowedIPs = 10.8.{i // 250}.{i % 250 + 1}\n" for i in range(count))
    return INTERFACE + "".join(sections)


def by_name(peers):
    return sorted(peers, key=lambda each: each.name)


@each_sample
def test_a_dry_run_needs_only_the_file(sample, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    result = CliRunner().invoke(main, ["wireguard", "import", "-", "--dry-run", "-o", "json"], sample.read_bytes())
    assert result.exit_code == 0, result.output
    right = result_of(sample)
    expected = {
        each["public_key"]: {
            "label": each["name"],
            "has_preshared_key": each["preshared_key"] is not None,
            "disabled": part == "disabled_peers",
            "allow": [],
        }
        | {name: each[name] for name in ("public_key", "allowed_ips", "endpoint", "keepalive")}
        for part in ("peers", "disabled_peers")
        for each in right[part]
    }
    found = json.loads(result.stdout)
    assert all(each.pop("name") for each in found["peers"])
    assert {each["public_key"]: each for each in found["peers"]} == expected
    assert len(found["left_out"]) == (sample.stem in LEFT_OUT)
    assert LEFT_OUT.get(sample.stem, "") in result.stderr
    assert "Nothing was changed." in cli("wireguard", "import", str(sample), "--dry-run").stdout


def test_an_import_stores_the_clients_and_no_secret(gateways):
    sample = FOLDER / "wg-easy.wg0json"
    right = result_of(sample)
    gateways.key_file.write_text(right["interface"]["private_key"])
    result = gateways.run("wireguard", "import", str(sample))
    assert (result.exit_code, result.stdout) == (0, "2 peers: 2 added, 0 already present, 0 left out.\n")
    maple = gateways.clients()["maple"]
    assert maple.addresses == ("192.0.2.2",)
    preshared_key = PresharedKeySeal(right["interface"]["private_key"]).open(maple.sealed_key, maple.key)
    assert preshared_key == right["peers"][0]["preshared_key"]
    assert {name: entry.label for name, entry in gateways.clients(DISABLED).items()} == {"lost-phone": "lost phone"}
    everything = repr(gateways.node.shared_table.entries) + result.output
    for client in json.loads(sample.read_text())["clients"].values():
        assert client["privateKey"] not in everything and client["preSharedKey"] not in everything


def test_no_line_of_the_file_is_run(gateways, tmp_path):
    result = gateways.import_(f"{INTERFACE}PostUp = touch {tmp_path}/ran\n{peer(2)}")
    assert result.exit_code == 0 and "line 5: PostUp is not imported" in result.stderr
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize(
    ("text", "status", "problem"),
    [
        (INTERFACE + peer(2) + peer(3, "Colour = red"), 2, "wg0.conf: line 9: "),
        (INTERFACE.replace(PRIVATE, SECRET) + peer(2), 1, "has a different private key"),
    ],
    ids=["error", "key"],
)
def test_everything_is_checked_before_anything_is_changed(gateways, text, status, problem):
    result = gateways.import_(text)
    assert (result.exit_code, problem in result.stderr) == (status, True), result.stderr
    assert gateways.node.shared_table.version == 0


def test_clients_that_exist_stay_as_they_are(gateways):
    """In particular, importing an old file again does not re-enable clients that the operator has since disabled."""
    server = public_key(PRIVATE)
    before = {
        CLIENTS + "renamed": ClientEntry(key(2), ("192.0.2.2",), server).pack(),
        CLIENTS + "moved": ClientEntry(key(3), ("192.0.2.33",), server).pack(),
        DISABLED + "lost": ClientEntry(key(4), ("192.0.2.4",), server).pack(),
        CLIENTS + "p5": ClientEntry(key(55), ("192.0.2.6",), server).pack(),
    }
    gateways.node.shared_table = Table(1, before)
    result = gateways.import_(INTERFACE + "".join(peer(i, f"# p{i}") for i in range(2, 8)), "-o", "json")
    found = json.loads(result.stdout)
    assert (result.exit_code, found["added"], found["present"]) == (6, ["p7"], ["p2"])
    reasons = {"p3": "differs in AllowedIPs", "p4": "is disabled", "p5": "already exists", "p6": "taken by p5"}
    assert found["left_out"].keys() == reasons.keys()
    for name, reason in reasons.items():
        assert reason in found["left_out"][name] and f"{name} is left out: line " in result.stderr
    assert before.items() < gateways.node.shared_table.entries.items()


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("AllowedIPs = 172.16.0.0/24, 172.16.300.0/24", "is not an IP address"),
        ("AllowedIPs = 172.16.0.0/24, 0.0.0.0/0", "is a default route"),
        ("AllowedIPs = fe80::2/128, 172.16.0.0/24", "no gateway can route"),
        ("AllowedIPs = 172.16.0.0/24, 203.0.113.0/24", "the address of all gateways"),
        ("AllowedIPs = 172.16.0.0/24, 172.17.0.0/24", "is taken by bob"),
        ("AllowedIPs = 172.16.0.0/24, 192.0.2.1", "is taken by the gateways"),
        ("Endpoint = 203.0.113.256:51820\nAllowedIPs = 172.16.0.0/24", "is not a host and port"),
        ("Endpoint = 172.16.0.1:51820\nAllowedIPs = 172.16.0.0/24", "is behind the client"),
        ("PersistentKeepalive = 25s\nAllowedIPs = 172.16.0.0/24", "is not a number"),
    ],
)
def test_a_part_that_cannot_be_imported_costs_only_that_part(gateways, line, reason):
    bob = ClientEntry(key(9), ("192.0.2.9",), public_key(PRIVATE), networks=("172.17.0.0/24",))
    gateways.node.shared_table = Table(1, {CLIENTS + "bob": bob.pack()})
    text = INTERFACE + peer(2, "# oak", f"PresharedKey = {SECRET}", line)
    result = gateways.import_(text)
    assert (result.exit_code, "1 added" in result.stdout) == (6, True), result.output
    assert "a part of oak is left out: line 8: " in result.stderr and reason in result.stderr
    oak = gateways.clients()["oak"]
    assert (oak.addresses, oak.networks, oak.endpoint, oak.keepalive) == (
        ("192.0.2.2",),
        ("172.16.0.0/24",),
        None,
        None,
    )
    assert PresharedKeySeal(PRIVATE).open(oak.sealed_key, oak.key) == SECRET

    again = json.loads(gateways.import_(text, "-o", "json").stdout)
    assert (again["present"], again["left_out"]) == (["oak"], {}) and reason in again["parts_left_out"]["oak"][0]


def test_an_address_that_is_guessed_from_a_network_is_named(gateways):
    result = gateways.import_(INTERFACE + peer(2, "# oak").replace("/32", "/24"))
    assert result.exit_code == 0 and "line 5: 192.0.2.2 is used as the tunnel address of oak" in result.stderr


def test_a_client_with_a_damaged_preshared_key_stops_no_other(gateways):
    entry = ClientEntry(key(2), ("192.0.2.2",), public_key(PRIVATE), sealed_key=SECRET)
    gateways.node.shared_table = Table(1, {CLIENTS + "odd": entry.pack()})
    result = gateways.import_(INTERFACE + peer(2) + peer(3))
    assert (result.exit_code, len(gateways.clients())) == (6, 2) and "cannot be decrypted" in result.stderr


@pytest.mark.usefixtures("small_batches")
def test_an_interrupted_import_can_be_repeated(gateways, monkeypatch):
    change = gateways.node.change_table

    async def fail_later(version, changes):
        if version == 3:
            raise Unavailable(Reason.NO_QUORUM)
        return await change(version, changes)

    with monkeypatch.context() as patch:
        patch.setattr(gateways.node, "change_table", fail_later)
        patch.setattr("raftstore.manage.wireguard.server_files.CHANGE_ATTEMPTS_MAX", 2)
        result = gateways.import_(many(60))
    begun = dict(gateways.node.shared_table.entries)
    assert result.exit_code == 3 and f"{len(begun)} of 60 clients were added. To add the rest" in result.stderr
    assert "Nothing was changed" not in result.stderr and "The clients added so far are kept." in result.stderr
    assert f"{60 - len(begun)} added, {len(begun)} already present" in gateways.import_(many(60)).stdout
    assert begun.items() < gateways.node.shared_table.entries.items() and len(gateways.clients()) == 60


@pytest.mark.usefixtures("small_batches")
def test_an_import_survives_an_election(gateways, monkeypatch, plans):
    change = gateways.node.change_table
    refusals = [Reason.NO_QUORUM, Reason.LEASE_LOST, Reason.NODE_NOT_LIVE]

    async def refuse_for_a_while(version, changes):
        if version == 3 and refusals:
            raise Unavailable(refusals.pop())
        return await change(version, changes)

    monkeypatch.setattr(gateways.node, "change_table", refuse_for_a_while)
    result = gateways.import_(many(60))
    assert (result.exit_code, result.stdout, refusals) == (
        0,
        "60 peers: 60 added, 0 already present, 0 left out.\n",
        [],
    )
    assert (len(gateways.clients()), len(plans)) == (60, 1)


@pytest.mark.usefixtures("small_batches")
def test_gateway_reports_do_not_make_an_import_plan_again(gateways, monkeypatch, plans):
    """A plan for 16,000 peers takes many seconds, during which a busy gateway may report again."""
    change = gateways.node.change_table
    gateways.node.shared_table = Table(1, {GATEWAYS + "vpn-2": b"{}"})

    async def overtaken(version, changes):
        if version in (2, 4):
            await change(version, {GATEWAYS + "vpn-2": b'{"well_since_ms": %d}' % version})
        return await change(version, changes)

    monkeypatch.setattr(gateways.node, "change_table", overtaken)
    result = gateways.import_(many(60))
    assert (result.exit_code, result.stdout) == (0, "60 peers: 60 added, 0 already present, 0 left out.\n")
    assert (len(gateways.clients()), len(plans)) == (60, 1)


@pytest.mark.usefixtures("small_batches")
def test_space_that_is_used_up_meanwhile_leaves_peers_out(gateways, monkeypatch):
    change = gateways.node.change_table

    async def overtaken(version, changes):
        if version == 1:
            await change(1, {GATEWAYS + "vpn-2": b"{}"})
        return await change(version, changes)

    monkeypatch.setattr(gateways.node, "change_table", overtaken)
    monkeypatch.setattr("raftstore.ownership.table_room.TABLE_ENTRIES_MAX", 30)
    result = gateways.import_(many(30))
    assert (result.exit_code, result.stdout) == (6, "30 peers: 29 added, 0 already present, 1 left out.\n")
    assert "the shared table is full" in result.stderr


def test_a_long_import_shows_progress_and_plans_once(gateways, plans):
    result = gateways.import_(many(600))
    assert (result.exit_code, len(gateways.clients()), len(plans)) == (0, 600, 1)
    assert result.stderr.count(" of 600 clients were added.") >= 2
    assert gateways.node.shared_table.version < 10


@pytest.mark.usefixtures("small_batches")
def test_an_address_that_is_assigned_meanwhile_is_not_assigned_twice(gateways, monkeypatch):
    change = gateways.node.change_table

    async def overtaken(version, changes):
        if version == 1:
            await change(1, {CLIENTS + "bob": ClientEntry(key("bob"), ("10.8.0.30",), public_key(PRIVATE)).pack()})
        return await change(version, changes)

    monkeypatch.setattr(gateways.node, "change_table", overtaken)
    result = gateways.import_(many(30))
    assert (result.exit_code, result.stdout) == (6, "30 peers: 29 added, 0 already present, 1 left out.\n")
    assert "10.8.0.30 is taken by bob" in result.stderr


PIECES = [
    "\n",
    "\r",
    "\0",
    "\x85",
    "\u2028",
    "\xa0",
    " ",
    "#",
    '"',
    "\\",
    "ü",
    "🙂",
    "[Peer]",
    "PostUp = id",
    "Name = x",
]


def random_peer(rng, number):
    def sometimes(value):
        return value if rng.random() < 0.5 else None

    networks = [f"10.8.0.{number}/32", f"2001:db8::{number}/128", f"172.16.{number}.0/24", f"172.17.0.{number}/32"]
    return ServerPeer(
        public_key=key(rng.random()),
        name=f"{rng.choice(['a', 'B.', '7_'])}{number}",
        label=sometimes("".join(rng.choices(PIECES, k=rng.randint(1, 8)))),
        allowed_ips=[ip_network(text) for text in networks if sometimes(text)] or [ip_network(networks[0])],
        preshared_key=sometimes(key(rng.random())),
        endpoint=sometimes(rng.choice(["site.example.org:1", "198.51.100.7:51820", "[fd00::7]:65535"])),
        keepalive=sometimes(rng.randint(1, 65_535)),
        is_disabled=rng.random() < 0.3,
        allow=rng.choice([(), (), GUEST_LIST, ("10.0.0.20:443/tcp", "[fd00::20]:53")]),
    )


def stored(each):
    sealed_key = each.preshared_key and PresharedKeySeal(PRIVATE).seal(each.preshared_key, each.public_key)
    networks = tuple(map(str, each.allowed_ips))
    entry = ClientEntry(each.public_key, (), public_key(PRIVATE), each.label, sealed_key, networks)
    place = (DISABLED if each.is_disabled else CLIENTS) + each.name
    return place, entry._replace(endpoint=each.endpoint, keepalive=each.keepalive, allow=each.allow).pack()


def test_export_and_import_agree(gateways):
    """A label can be any text, and none of it becomes a line of the file."""
    for seed in range(12):
        rng = random.Random(seed)
        peers = [random_peer(rng, number) for number in range(1, rng.randint(1, 40))]
        gateways.node.shared_table = Table(1, dict(map(stored, peers)))
        text = gateways.export()
        assert by_name(read(text).peers) == by_name(peers), seed
        assert all(line.isprintable() for line in text.split("\n")) and "\nPostUp = id" not in text
        gateways.node.shared_table = Table(1, {})
        assert gateways.import_(text).exit_code == 0
        assert by_name(read(gateways.export()).peers) == by_name(peers), seed


def test_an_export_has_the_settings_of_the_gateways(gateways):
    more = 'port = 4500\nmtu = 1300\nmasquerade = true\nendpoint = "vpn.example.org:443"\n'
    gateways.path.write_text(gateways.path.read_text() + more)
    server = read(gateways.export())
    assert (server.private_key, server.port, server.mtu, server.has_nat) == (PRIVATE, 4500, 1300, True)
    assert (list(map(str, server.addresses)), server.endpoint) == (["192.0.2.1/24"], "vpn.example.org:443")


GUEST = INTERFACE + peer(2, "# raftstore client guest", "# raftstore allow 0.0.0.0/0, !10.0.0.0/24")
GUEST_LIST = ("0.0.0.0/0", "!10.0.0.0/24")


def exported_and_emptied(gateways):
    text = gateways.export()
    gateways.node.shared_table = Table(1, {})
    return text


@pytest.fixture
def export_of_guest(gateways):
    assert gateways.import_(GUEST).exit_code == 0
    return exported_and_emptied(gateways)


@pytest.mark.parametrize("mark", ["#[restricted] ", ""], ids=["as written", "uncommented"])
def test_a_restricted_client_comes_back_with_its_list(gateways, export_of_guest, mark):
    assert not any(key(2) in line for line in export_of_guest.splitlines() if not line.startswith("#"))
    assert gateways.import_(export_of_guest.replace("\n#[restricted] ", f"\n{mark}")).exit_code == 0
    assert gateways.clients()["guest"].allow == GUEST_LIST


@pytest.mark.parametrize("damaged", ["", "allow", "allow 0.0.0.0/0, !10.0.0.0/", "allow !10.0.0.0/24"])
def test_a_client_with_a_damaged_list_is_left_out(gateways, export_of_guest, damaged):
    result = gateways.import_(export_of_guest.replace(f"allow {', '.join(GUEST_LIST)}", damaged))
    assert result.exit_code == 6 and "guest is left out" in result.stderr and gateways.node.shared_table.entries == {}


def test_an_exclusion_is_not_imported_below_level_6(gateways):
    gateways.maps.append(gateways.maps[-1]._replace(level=5))
    result = gateways.import_(GUEST)
    assert result.exit_code == 6 and "needs protocol level 6" in result.stderr and gateways.clients() == {}


def test_an_import_names_a_client_that_lacks_the_list_of_the_file(gateways):
    gateways.import_(INTERFACE + peer(2))
    assert "differs in its access list" in gateways.import_(GUEST).stderr


def test_an_import_does_not_widen_the_networks_of_an_export(gateways):
    narrow = ("wireguard", "client-settings", "--network", "10.0.0.16/28")
    gateways.import_(INTERFACE + peer(2))
    gateways.run(*narrow)
    text = exported_and_emptied(gateways)
    refused = gateways.import_(text)
    assert refused.exit_code == 2 and " ".join(narrow) in refused.stderr and gateways.clients() == {}
    assert gateways.import_(text, "--rules-moved").exit_code == 0
    gateways.run(*narrow)
    assert gateways.import_(text).exit_code == 0


@pytest.mark.parametrize(
    ("old", "new"),
    [("# raftstore networks", "#"), ("\nPostUp", "\nPreUp = nft add rule inet limits-%i tunnel drop\nPostUp")],
)
def test_the_edited_rules_of_an_export_need_a_confirmation(gateways, export_of_guest, old, new):
    refused = gateways.import_(export_of_guest.replace(old, new, 1))
    assert refused.exit_code == 2 and "denies packets" in refused.stderr


SITE = ClientEntry(key(2), ("192.0.2.2",), public_key(PRIVATE), "North", None, ("172.16.7.0/24",), "198.51.100.7:1", 25)


def export_with(gateways, value):
    """Export a table with a valid client and with this value for the client "odd". Return its peer, and stderr."""
    sound = ClientEntry(key(3), ("192.0.2.3",), public_key(PRIVATE))
    gateways.node.shared_table = Table(1, {CLIENTS + "odd": value, CLIENTS + "sound": sound.pack()})
    result = gateways.run("wireguard", "export")
    assert result.exit_code == 0, result.output
    assert "\nPostUp = id" not in result.stdout
    peers = {each.name: each for each in read(result.stdout).peers}
    assert peers["sound"].allowed_ips == [ip_network("192.0.2.3/32")]
    assert all(f"\n# {line}\n" in result.stdout for line in result.stderr.splitlines())
    return peers.get("odd"), result.stderr


@pytest.mark.parametrize(
    ("field", "wrong", "kept", "part"),
    [
        ("endpoint", "203.0.113.256:51820", None, "Endpoint"),
        ("endpoint", "010.0.0.1:51820", None, "Endpoint"),
        ("endpoint", "10.0.1:51820", None, "Endpoint"),
        ("endpoint", "0.0.0.0:51820", None, "Endpoint"),
        ("endpoint", "203.0.113.l:51820", None, "Endpoint"),
        ("endpoint", "site..example.org:51820", None, "Endpoint"),
        ("endpoint", "172.16.7.1:51820", None, "Endpoint"),
        ("endpoint", "a:1\n[Interface]\nPostUp = id", None, "Endpoint"),
        ("keepalive", 65_536, None, "PersistentKeepalive"),
        ("networks", ("172.16.7.0/24", "172.16.8.0/33"), SITE.networks, "AllowedIPs"),
        ("networks", ("0.0.0.0/0", "172.16.7.0/24"), SITE.networks, "AllowedIPs"),
        ("addresses", ("192.0.2.2", 7), SITE.addresses, "AllowedIPs"),
        ("label", 7, None, "label"),
    ],
)
def test_an_export_leaves_out_a_stored_part_that_cannot_be_used(gateways, field, wrong, kept, part):
    exported, said = export_with(gateways, SITE._replace(**{field: wrong}).pack())
    assert said.startswith(f"part of odd is left out: {part}: ") and said.count("\n") == 1
    assert (exported, "") == export_with(gateways, SITE._replace(**{field: kept}).pack())


def test_an_export_leaves_out_ipv6_if_its_mtu_is_too_small_for_that(gateways):
    """The kernel refuses the route, and then wg-quick deletes the device."""
    gateways.path.write_text(gateways.path.read_text().replace(', "2001:db8::/32"', "") + "mtu = 1200\n")
    exported, said = export_with(gateways, SITE._replace(networks=("fd00:7::/64",)).pack())
    assert exported.allowed_ips == [ip_network("192.0.2.2/32")] and "fd00:7::/64 needs an MTU" in said


@pytest.mark.parametrize(
    "value",
    [
        b"damaged",
        SITE._replace(key="short").pack(),
        SITE._replace(addresses=("nowhere",), networks=()).pack(),
        SITE._replace(sealed_key=PresharedKeySeal(PRIVATE).seal(SECRET, key("another client"))).pack(),
    ],
    ids=["entry", "key", "addresses", "preshared key"],
)
def test_one_client_that_cannot_be_served_does_not_prevent_an_export(gateways, value):
    exported, said = export_with(gateways, value)
    assert exported is None and said.startswith("odd is left out: ")


def test_an_export_with_the_wrong_key_file_does_not_drop_the_clients_with_preshared_keys(gateways):
    entry = SITE._replace(sealed_key=PresharedKeySeal(PRIVATE).seal(SECRET, SITE.key))
    gateways.node.shared_table = Table(1, {CLIENTS + "odd": entry.pack()})
    gateways.key_file.write_text(key("another server"))
    result = gateways.run("wireguard", "export")
    assert (result.exit_code, result.stdout) == (1, "") and "the client odd: " in result.stderr


def test_an_export_warns_that_wg_quick_needs_to_resolve_an_endpoint(gateways):
    exported, said = export_with(gateways, SITE._replace(endpoint="site.example.org:1").pack())
    assert exported.endpoint == "site.example.org:1"
    assert said.startswith("wg-quick does not start unless it can resolve site.example.org")


@pytest.mark.parametrize(
    ("label", "printed"),
    [
        *(
            (label, label)
            for label in ("会議室\u3000東", "میز\u200cتحریر", "Lab \U0001f469\u200d\U0001f527", "Room\xa012")
        ),
        *((label, label) for label in ("Dru\xadcker", "N°\u202f7", "\uf8ff Mac", "\U0001faea of a later Unicode")),
        ("\x1b[31m\u202ered", r"\x1b[31m\u202ered"),
        ("a\u2028b\x85c\td\u2066e\u061cf\x9b", r"a\u2028b\x85c\td\u2066e\u061cf\x9b"),
    ],
)
def test_a_label_prints_as_typed_unless_it_could_control_the_terminal(gateways, label, printed):
    assert gateways.run("wireguard", "add", "laptop", "--label", label).exit_code == 0
    assert printed in gateways.run("wireguard", "list").stdout
    assert printed in gateways.import_(gateways.export(), "--dry-run").stdout


def test_a_dry_run_passes_no_row_to_rich(gateways, monkeypatch):
    """It takes a millisecond per row."""
    monkeypatch.setattr("rich.table.Table.add_row", lambda *_: pytest.fail("a row went to rich"))
    heading, first, second, _ = gateways.import_(many(2), "--dry-run").stdout.splitlines()
    assert heading.index("ALLOWED IPS") == first.index("10.8.0.1/32") == second.index("10.8.0.2/32")


def init(directory, *options):
    result = cli("init", str(directory / "gw"), "--wireguard", "--network", "10.0.0.0/24", *options)
    assert result.exit_code == 0, result.output
    return ClusterConfig.load(directory / "gw" / "cluster.conf"), result


@pytest.mark.parametrize("lan", ["10.0.0.", "192.0.2.20"])
@each_sample
def test_each_sample_gives_a_cluster_for_its_clients(sample, lan, tmp_path):
    server = read_server_file(sample)
    (tmp_path / "key").write_text((server.private_key or PRIVATE) + "\r\n", encoding="utf-8-sig")
    machines = [word.replace("10.0.0.", lan) for word in MACHINES]
    config, _ = init(tmp_path, "--from", str(sample), *machines, "--key", str(tmp_path / "key"), "--rules-moved")
    made = config.wireguard
    assert (made.mode, made.inner, made.port, made.mtu) == ("floating", "eth0", server.port or 51820, server.mtu or 0)
    assert made.tunnel_addresses == tuple(str(address.ip) for address in server.addresses)
    assert Path(made.key).read_text() == f"{server.private_key or PRIVATE}\n"
    assert stat.S_IMODE(Path(made.key).stat().st_mode) == 0o600
    singles = [str(n) for each in server.peers for n in each.allowed_ips if n.version == 4 and n.prefixlen == 32]
    _, outside_of_the_ranges = Roster({}, config).split(singles)
    assert outside_of_the_ranges == ()


def test_init_detects_nat_and_the_endpoint_and_prints_the_next_steps(tmp_path):
    nat = "PostUp = iptables -t nat -A POSTROUTING -o ens3 -j MASQUERADE\n"
    (tmp_path / "vpn.conf").write_text(f"# ENDPOINT vpn.example.org\n{INTERFACE}{nat}")
    config, result = init(tmp_path, "--from", str(tmp_path / "vpn.conf"), *MACHINES)
    made = config.wireguard
    assert (made.masquerade, made.outer, made.inner, made.endpoint) == (True, "ens3", "ens3", "vpn.example.org:51820")
    assert made.clients == ("192.0.2.0/24",)
    assert "its NAT rule names ens3, so that is used as the outer interface" in result.stderr
    assert "disable --now wg-quick@vpn\n" in result.stdout
    assert result.stdout.endswith(f"raftstore wireguard import {tmp_path}/vpn.conf --config {config.source}\n")


@pytest.mark.parametrize(
    ("witness", "ranges"), [("192.0.2.9", ("192.0.2.128/30",)), ("192.0.2.131", ("192.0.2.129/32", "192.0.2.130/32"))]
)
def test_init_gives_away_as_little_of_a_lan_as_it_can(tmp_path, witness, ranges):
    machines = ("--host", "gw1", "--host", "gw2", "--witness", witness, "--address", "192.0.2.10")
    config, result = init(tmp_path, "--from", str(FOLDER / "inside-the-lan.conf"), *machines)
    assert (config.wireguard.clients, config.wireguard.tunnel_addresses) == (ranges, ())
    assert "guessed from the clients' addresses" in result.stderr


@pytest.mark.parametrize("source", [(), ("--from", str(FOLDER / "saveconfig.conf"))], ids=["new", "from"])
def test_each_option_of_init_reaches_the_file(tmp_path, source):
    options = (
        "--mode balanced --endpoint lb.example.org:443 --port 4500 --health-port 8080 --clients 10.8.0.0/24 --outer a0 "
        f"--inner b0 --device wg7 --tunnel-address 10.8.0.1/24 --dns 10.8.0.1,example.org --{'no-' * len(source[1:])}"
        "masquerade"
    )
    made = init(tmp_path, *source, *options.split())[0].wireguard
    assert (made.mode, made.address, made.endpoint, made.port) == ("balanced", "", "lb.example.org:443", 4500)
    assert (made.health_port, made.outer, made.inner, made.device) == (8080, "a0", "b0", "wg7")
    assert (made.clients, made.tunnel_addresses) == (("10.8.0.0/24",), ("10.8.0.1",))
    assert (made.dns, made.masquerade) == (("10.8.0.1", "example.org"), not source)


@pytest.mark.parametrize(
    ("sample", "options", "problems"),
    [
        ("sites-key-elsewhere.conf", (), ["--address IP", "--key FILE", "/etc/wireguard/%i.key"]),
        ("sites-key-elsewhere.conf", (*MACHINES, "--key", SECRET), ["this is a key, not a file name"]),
        ("begin-peer.conf", (), ["--address IP", "vpn.example.org", "--network RANGE"]),
        ("begin-peer.conf", (*MACHINES, "--key", "key"), ["a different private key than --key"]),
    ],
)
def test_init_says_what_it_still_needs(tmp_path, monkeypatch, sample, options, problems):
    monkeypatch.chdir(tmp_path)
    Path("key").write_text(SECRET)
    result = cli("init", "gw", "--wireguard", "--from", str(FOLDER / sample), *options)
    assert result.exit_code == 2 and all(problem in result.stderr for problem in problems), result.stderr
    assert SECRET not in result.output and not Path("gw").exists()


def test_a_new_cluster_must_say_what_clients_reach(tmp_path):
    result = cli("init", str(tmp_path), "--wireguard", *MACHINES, "--clients", "10.8.0.0/24")
    assert result.exit_code == 2
    assert "only each other, give --network 10.8.0.0/24." in result.stderr
    assert not (tmp_path / "cluster.conf").exists()


@pytest.mark.parametrize(
    "line",
    [
        "PostUp = iptables -I FORWARD -s 192.0.2.2 -j DROP",
        "PreUp = true; ip6tables -A FORWARD -i %i -j REJECT",
        "PostUp = nft add chain inet vpn forward '{ type filter hook forward priority 0; policy drop; }'",
        "PostUp = ufw route deny in on wg0",
        "PostUp = ip rule add from 192.0.2.2 prohibit",
        "PostUp = nft -f /etc/wireguard/guests.nft",
        "PostUp = /etc/wireguard/up.sh",
        "PostUp = /usr/local/sbin/wg-firewall start",
        "# Client: guest (7)",
    ],
)
def test_a_file_that_may_deny_packets_needs_a_confirmation(gateways, tmp_path, line):
    text = f"{INTERFACE}{line}\n{peer(2)}"
    refused = gateways.import_(text)
    assert refused.exit_code == 2 and "line 5: " in refused.stderr and "--rules-moved" in refused.stderr
    source = ("--from", str(tmp_path / "wg0.conf"), *MACHINES)
    refused = cli("init", str(tmp_path / "gw"), *source, "--network", "0.0.0.0/0")
    assert refused.exit_code == 2 and "--rules-moved" in refused.stderr
    assert gateways.clients() == {} and not (tmp_path / "gw").exists()
    assert "wg0.conf --rules-moved --config" in init(tmp_path, *source, "--rules-moved")[1].stdout
    assert gateways.import_(text, "--rules-moved").exit_code == 0 and len(gateways.clients()) == 1


@pytest.mark.parametrize(
    "line",
    [
        "PostUp = /sbin/iptables -A FORWARD -i %i -j ACCEPT; /usr/sbin/sysctl -w net.ipv4.ip_forward=1",
        "PostUp = iptables -D FORWARD -i %i -j DROP",
        "PostDown = iptables -P FORWARD DROP",
    ],
)
def test_a_file_that_denies_nothing_needs_no_confirmation(gateways, line):
    assert gateways.import_(f"{INTERFACE}{line}\n{peer(2)}").exit_code == 0


def run_post_up(text, settings):
    """Run a file's /proc/sys/net lines against a directory, as wg-quick does. Return their output."""
    lines = [line.removeprefix("PostUp = ") for line in text.splitlines() if "/proc/sys/net" in line]
    script = "\n".join(f"({line})" for line in lines).replace("/proc/sys/net", str(settings))
    return subprocess.run(["bash", "-e", "-o", "pipefail", "-c", script], capture_output=True, text=True, check=True)


def test_an_exported_server_starts_where_it_may_not_enable_forwarding(gateways, tmp_path):
    assert "ipv4/ip_forward to 1" in run_post_up(gateways.export(), tmp_path / "forbidden").stderr


@pytest.mark.parametrize(("before", "after"), [("0", "0"), ("1", "2")])
def test_an_exported_server_keeps_learning_ipv6_routes_if_it_did(gateways, tmp_path, before, after):
    setting = tmp_path / "ipv6/conf/eth0/accept_ra"
    setting.parent.mkdir(parents=True)
    setting.write_text(before)
    run_post_up(gateways.export(), tmp_path)
    assert setting.read_text().strip() == after
