"""The commands set expiry dates on clients and report those that have expired."""

import json
import time

import pytest

from raftstore.wireguard.clients.entry import CLIENTS, DISABLED
from raftstore.wireguard.clients.expiry import Expiry, expiring, expiry_of, storing
from tests.cli.wireguard_rig import alice, change, table, without_retired

DAY_S = 86_400
LONG_AGO = 1_700_000_000


@pytest.fixture
def guest(gateways):
    added = gateways.run("wireguard", "add", "alice", "--expires", "2099-01-01 00:00 UTC", "--preshared-key")
    assert "alice expires at 209" in added.stderr


def listed(gateways):
    return json.loads(gateways.run("wireguard", "list", "-o", "json").stdout)["clients"][0]


def let_expire(gateways):
    node = gateways.nodes["vpn-1"]
    changes = expiring(table(gateways), "alice", Expiry(alice(gateways).key, LONG_AGO))
    gateways.on_loop(node.change_table(node.shared_table.version, changes))


def test_a_new_date_does_not_change_what_gateways_compare(gateways, guest):
    assert listed(gateways)["expires_at"] == 4_070_908_800
    entry = table(gateways)[CLIENTS + "alice"]
    change(gateways, "--expires", "30d")
    assert 29 * DAY_S < listed(gateways)["expires_at"] - time.time() < 31 * DAY_S
    assert "EXPIRES" in gateways.run("wireguard", "list").stdout
    change(gateways, "--expires", "never")
    assert table(gateways) == {CLIENTS + "alice": entry}


def test_the_date_survives_a_new_key_and_is_removed_with_the_client(gateways, guest):
    change(gateways, "--new-key")
    assert listed(gateways)["expires_at"] == 4_070_908_800
    gateways.run("wireguard", "remove", "alice")
    assert without_retired(table(gateways)) == {}


def test_only_an_extension_reactivates_an_expired_client(gateways, guest):
    let_expire(gateways)
    assert "alice expired at 2023-11-1" in gateways.run("wireguard", "enable", "alice").stderr
    change(gateways, "--label", "gone", "--new-key")
    assert (listed(gateways)["state"], listed(gateways)["expires_at"]) == ("expired", LONG_AGO)
    before = alice(gateways)
    change(gateways, "--expires", "1h")
    assert (listed(gateways)["state"], alice(gateways)) == ("waiting", before)
    assert DISABLED + "alice" not in table(gateways)


def test_an_extension_does_not_enable_a_client_that_an_operator_has_disabled(gateways, guest):
    let_expire(gateways)
    gateways.run("wireguard", "disable", "alice")
    change(gateways, "--expires", "1h")
    assert listed(gateways)["state"] == "disabled"
    assert gateways.run("wireguard", "enable", "alice").exit_code == 0
    assert listed(gateways)["state"] == "waiting" and listed(gateways)["expires_at"] > time.time()


def test_a_date_left_by_an_earlier_release_does_not_affect_a_new_client(gateways, guest):
    left = table(gateways)
    gateways.run("wireguard", "remove", "alice")
    gateways.run("wireguard", "add", "alice")
    assert expiry_of(left | table(gateways), "alice") is None


def test_export_reports_a_lost_date_and_admits_no_expired_client(gateways, guest):
    peer = f"\nPublicKey = {alice(gateways).key}"
    exported = gateways.run("wireguard", "export")
    assert peer in exported.stdout and "A plain server keeps serving it" in exported.stderr
    node = gateways.nodes["vpn-1"]
    overdue = storing(table(gateways), "alice", Expiry(alice(gateways).key, LONG_AGO))
    gateways.on_loop(node.change_table(node.shared_table.version, overdue))
    text = gateways.run("wireguard", "export").stdout
    assert peer not in text and f"#[disabled] {peer.strip()}" in text


@pytest.mark.parametrize(("when", "said"), [("yesterday", "is in the past"), ("30", "is not a time")])
def test_a_refused_date_adds_no_client(gateways, when, said):
    result = gateways.run("wireguard", "add", "alice", "--expires", when)
    assert result.exit_code != 0 and said in result.stderr and table(gateways) == {}
