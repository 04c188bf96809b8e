"""The editor does what its hints promise, and saves what the client had."""

import time

import pytest

from raftstore.types import Table
from raftstore.wireguard.clients.entry import CLIENTS, DISABLED
from raftstore.wireguard.clients.expiry import Expiry, expiry_of, storing
from tests.cli.wireguard_rig import alice, table
from tests.page.rig import change, finish, listed, put, with_clients

pytestmark = pytest.mark.real_clock


@pytest.fixture
def disabled_and_expired(gateways, managed):
    change(managed, "add")
    change(managed, "disable")
    entries = table(gateways)
    entries |= storing(entries, "alice", Expiry(alice(gateways).key, int(time.time()) - 60))
    gateways.nodes["vpn-1"].shared_table = Table(9, entries)
    return managed


def test_the_switch_of_a_disabled_expired_client_enables_it_with_a_new_date(gateways, disabled_and_expired, page):
    page.open(disabled_and_expired)
    page.click("[aria-checked=false]")
    page.until("$('edit').open")
    page.ask("$('edit-expires').value = '2099-01-01'")
    page.click("#save")
    page.until("!$('edit').open")
    assert CLIENTS + "alice" in table(gateways) and expiry_of(table(gateways), "alice").at_s > time.time()
    assert "alice is enabled" in page.text("#outcome") and "disabled" not in page.text("#outcome")


def test_a_new_date_alone_says_that_the_client_stays_disabled(gateways, disabled_and_expired, page):
    page.open(disabled_and_expired)
    page.click("[data-kind=edit]")
    page.ask("$('edit-expires').value = '2099-01-01'")
    page.click("#save")
    page.until("!$('edit').open")
    assert DISABLED + "alice" in table(gateways)
    assert "It is still disabled. To let it connect, use its switch." in page.text("#outcome")
    assert "alice is still disabled" in gateways.run("wireguard", "set", "alice", "--expires", "9d").stderr


@pytest.mark.parametrize("label", ["a\tb\nc\r\n", "C:\\temp\\new \u21b5", "\u202bx\u202c\x1b"])
def test_an_edited_label_keeps_its_other_characters(gateways, managed, page, label):
    change(managed, "add", label=label)
    page.open(managed)
    page.click("[data-kind=edit]")
    page.ask("$('edit-label').value += '!'")
    page.click("#save")
    page.until("!$('edit').open")
    assert alice(gateways).label == f"{label}!"


@pytest.mark.parametrize(
    ("field", "typed"),
    [
        *(("allow", typed) for typed in (",", "intranet", "192.0.2.1")),
        *(("addresses", typed) for typed in (",", "x", "192.0.2.1")),
        ("name", "Bob's phone"),
        ("label", "x" * 2_000),
        ("public-key", "x"),
        ("preshared-key", "x"),
    ],
    ids=lambda text: text[:13],
)
def test_a_refusal_names_the_field_as_the_editor_does(managed, page, field, typed):
    page.open(managed)
    page.click("#add")
    page.fill("#edit-name", "alice")
    page.click("#more-fields summary")
    page.click("#edit-has-preshared")
    page.fill(f"#edit-{field}", typed)
    finish(page, "#save")
    label = page.ask(f"$('edit-{field}').parentElement.firstChild.textContent.trim()")
    problem = page.text("#edit .problem")
    assert problem.startswith(f"{label}: ") and "variable" not in problem and "--" not in problem


def test_a_refused_address_names_no_option(managed):
    refusal = change(managed, "add", addresses="10.0.0.8/30")["message"]
    assert "is a network" in refusal and "--" not in refusal


def test_a_search_for_a_gateway_also_finds_its_namesake(cluster, serve):
    with_clients(cluster, {"a": None, "b": None, "vpn-2": None})
    put(cluster, "a", "vpn-2")
    assert [row["id"] for row in listed(serve(), "vpn-2")["clients"]["rows"]] == ["vpn-2", "a"]
