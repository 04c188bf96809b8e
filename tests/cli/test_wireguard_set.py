"""`raftstore wireguard set` changes a client in one step, and loses nothing that it was not asked to change."""

import json

import pytest

from raftstore.wireguard.clients.entry import CLIENTS, DISABLED, LABELS
from raftstore.wireguard.clients.keys import new_key, public_key
from tests.cli.wireguard_rig import OTHER_KEY, alice, change, table, value, without_retired

SITE = ("--network", "192.168.7.0/24", "--endpoint", "198.51.100.77:51820", "--keepalive", "25")


@pytest.fixture
def first_file(gateways):
    text = gateways.run("wireguard", "add", "alice", "--label", "old", "--preshared-key", *SITE).stdout
    assert gateways.run("wireguard", "add", "bob", "--public-key", OTHER_KEY).exit_code == 0
    return text


@pytest.mark.parametrize("label", ["Ålice's phone", ""])
def test_a_label_does_not_change_what_gateways_compare(gateways, first_file, label):
    before = table(gateways)
    (gateways.path.parent / "server.key").unlink()
    change(gateways, "--label", label)
    assert before.items() < table(gateways).items()
    listed = json.loads(gateways.run("wireguard", "list", "-o", "json").stdout)["clients"]
    assert listed[0]["label"] == (label or None)


def test_a_new_key_replaces_nothing_but_the_secrets(gateways, first_file):
    change(gateways, "--label", "new")
    before = alice(gateways)
    text = change(gateways, "--new-key")
    after = alice(gateways)
    assert after.key == public_key(value(text, "PrivateKey")[0]) != before.key
    assert after._replace(key=before.key, sealed_key=before.sealed_key) == before and after.label == "new"
    shown = gateways.run("wireguard", "show", "alice").stdout
    assert value(first_file, "PresharedKey") != value(text, "PresharedKey") == value(shown, "PresharedKey") != []
    assert LABELS + "alice" not in table(gateways)


def test_a_new_key_brings_no_preshared_key_that_was_not_wanted(gateways, first_file):
    assert value(change(gateways, "--new-key", "--no-preshared-key"), "PresharedKey") == []
    assert value(change(gateways, "--new-key"), "PresharedKey") == []


def test_a_client_that_brings_its_own_new_key_keeps_its_preshared_key(gateways, first_file):
    text = change(gateways, "--public-key", public_key(new_key()))
    assert value(text, "PresharedKey") == value(first_file, "PresharedKey")


def test_values_are_replaced_and_cleared(gateways, first_file):
    emptied = ("--network", "", "--endpoint", "", "--keepalive", "0", "--no-preshared-key")
    before = alice(gateways)
    text = change(gateways, "--address", "10.0.0.13", *emptied)
    nothing = {"networks": (), "endpoint": None, "keepalive": None, "sealed_key": None}
    assert alice(gateways) == before._replace(addresses=("10.0.0.13",), **nothing)
    assert value(text, "PresharedKey") == [] and "10.0.0.13" in value(text, "Address")[0]
    assert value(change(gateways, "--preshared-key"), "PresharedKey") not in ([], value(first_file, "PresharedKey"))


def test_setting_the_same_values_interrupts_nothing(gateways, first_file):
    before = table(gateways)
    change(gateways, "--label", "old", *SITE)
    assert table(gateways) == before


@pytest.mark.parametrize(
    ("options", "said"),
    [
        (("--address", "10.0.0.10"), "is taken by bob"),
        (("--address", "10.9.9.9"), "is outside"),
        (("--network", "0.0.0.0/0"), "is a default route"),
        (("--public-key", OTHER_KEY), "bob already has this key"),
        (("--label", "x" * 201), "the limit is 200"),
        (("--qr",), "Add --new-key"),
        ((), "Specify what to change"),
    ],
)
def test_a_refusal_changes_nothing(gateways, first_file, options, said):
    before = table(gateways)
    result = gateways.run("wireguard", "set", "alice", *options)
    assert result.exit_code != 0 and said in result.stderr and table(gateways) == before


def test_a_new_key_for_a_disabled_client_comes_with_a_reminder(gateways, first_file):
    reminder = "alice is still disabled. To let it connect, run: raftstore wireguard enable alice"
    assert reminder not in gateways.run("wireguard", "set", "alice", "--new-key").stderr
    gateways.run("wireguard", "disable", "alice")
    assert reminder in gateways.run("wireguard", "set", "alice", "--new-key").stderr


def test_a_disabled_client_stays_disabled_and_keeps_its_label_until_it_is_removed(gateways, first_file):
    gateways.run("wireguard", "disable", "alice")
    change(gateways, "--address", "10.0.0.13")
    change(gateways, "--label", "new")
    assert DISABLED + "alice" in table(gateways) and CLIENTS + "alice" not in table(gateways)
    gateways.run("wireguard", "enable", "alice")
    assert (alice(gateways).label, alice(gateways).addresses) == ("new", ("10.0.0.13",))
    gateways.run("wireguard", "remove", "alice")
    assert list(without_retired(table(gateways))) == [CLIENTS + "bob"]
