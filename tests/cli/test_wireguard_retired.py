"""What a client has lost does not come back: its key through an import, or its address for the next client."""

import pytest

from raftstore.protocol.ops import FEW_CHANGES
from raftstore.wireguard.clients import retired
from raftstore.wireguard.clients.entry import CLIENTS
from raftstore.wireguard.clients.retired import RETIRED_PER_PAGE, Retired
from tests.cli.wireguard_rig import alice, change, entries, table, value


def add(gateways, name, *options):
    [address] = value(gateways.run("wireguard", "add", name, *options).stdout, "Address")
    return address


def remove(gateways, *names):
    for name in names:
        assert gateways.run("wireguard", "remove", name).exit_code == 0


@pytest.fixture
def old_file(gateways):
    add(gateways, "alice")
    add(gateways, "bob")
    path = gateways.path.with_name("wg0.conf")
    path.write_text(gateways.run("wireguard", "export").stdout)
    return str(path)


@pytest.mark.parametrize(
    "commands",
    [
        ["remove alice"],
        ["disable alice", "remove alice"],
        ["set alice --new-key", "remove alice"],
        ["set alice --new-key --address 10.0.0.14"],
    ],
    ids=", ".join,
)
def test_an_import_leaves_out_a_revoked_key(gateways, old_file, commands):
    for command in commands:
        assert gateways.run("wireguard", *command.split()).exit_code == 0
    before = table(gateways)
    result = gateways.run("wireguard", "import", old_file)
    assert result.exit_code == 6 and table(gateways) == before
    assert "alice is left out" in result.stderr and "its key was removed from the cluster" in result.stderr


def test_a_removed_key_can_be_added_explicitly(gateways, old_file):
    before = alice(gateways)
    remove(gateways, "alice")
    add(gateways, "alice", "--public-key", before.key, "--address", *before.addresses)
    assert "2 already present" in gateways.run("wireguard", "import", old_file).stdout


def test_addresses_are_reused_last_in_the_order_of_their_release(gateways):
    assert [add(gateways, name) for name in ("alice", "bob", "carol")] == ["10.0.0.9", "10.0.0.10", "10.0.0.11"]
    remove(gateways, "carol")
    change(gateways, "--address", "10.0.0.13")
    remove(gateways, "bob", "alice")
    given = [add(gateways, f"guest{number}") for number in range(6)]
    assert given == [f"10.0.0.{host}" for host in (12, 14, 11, 9, 10, 13)]
    remove(gateways, "guest2", "guest0")
    assert add(gateways, "dave") == "10.0.0.11"


def test_a_damaged_entry_can_still_be_removed(gateways):
    node = gateways.nodes["vpn-1"]
    node.shared_table = node.shared_table._replace(entries={CLIENTS + "alice": b'{"key": 7'})
    remove(gateways, "alice")
    assert entries(gateways) == {}


@pytest.mark.parametrize(("has_room", "pages"), [(True, 3), (False, 1)])
def test_the_oldest_page_is_forgotten_beyond_the_limit(monkeypatch, has_room, pages):
    monkeypatch.setattr(retired, "RETIRED_PAGES_MAX", 3)
    stored = Retired({}).add(["first"])
    texts = [str(number) for number in range(12 * RETIRED_PER_PAGE - 1)]
    writer = Retired(stored)
    for text in texts:
        changes = writer.add([text], has_room=has_room)
        assert FEW_CHANGES.allows(list(changes.items()))
        stored = {place: page for place, page in (stored | changes).items() if page is not None}
    reader = Retired(stored)
    assert [text for text in texts if reader.position(text) is not None] == texts[-pages * RETIRED_PER_PAGE :]


def test_the_pages_are_ordered_by_their_numbers():
    """The table sorts its entries as text, where page 10 precedes page 2."""
    writer, stored = Retired({}), {}
    texts = [str(number) for number in range(12 * RETIRED_PER_PAGE)]
    for text in texts:
        stored |= writer.add([text])
    assert sorted(texts, key=Retired(dict(sorted(stored.items()))).position) == texts
