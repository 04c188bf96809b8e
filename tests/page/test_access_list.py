"""The editor sets, shows, keeps and removes a client's access list."""

from ipaddress import ip_address

import pytest

from tests.cli.wireguard_rig import alice, table
from tests.page.rig import change, finish

pytestmark = pytest.mark.real_clock

LIST = ("10.0.0.20:443/tcp", "10.0.0.32/28")


def save(page, **fields):
    for name, text in fields.items():
        page.fill(f"#edit-{name}", text)
    page.click("#save")
    page.until("!$('edit').open")


def test_a_list_lasts_until_its_field_is_cleared(gateways, managed, page):
    change(managed, "add", allow=" ".join(LIST))
    page.open(managed)
    page.until("$('clients').textContent.includes('restricted')")
    page.click("[data-kind=edit]")
    assert page.ask("$('edit-allow').value") == ", ".join(LIST)
    save(page, label="Guest")
    assert alice(gateways).allow == LIST

    page.click("[data-kind=edit]")
    page.ask("$('edit-allow').value = ''")
    finish(page, "#save")
    assert "Lift the restriction of alice?" in page.text("#confirm") and alice(gateways).allow == LIST
    finish(page, "#confirmed")
    assert "It is no longer restricted" in page.text("#outcome") and alice(gateways).allow == ()


def test_a_new_list_is_announced(gateways, managed, page):
    change(managed, "add")
    page.open(managed)
    page.click("[data-kind=edit]")
    save(page, allow=" ".join(reversed(LIST)))
    assert f"Its allowed destinations are now {', '.join(LIST)}." in page.text("#outcome")


def test_an_exclusion_lasts_until_its_removal_is_confirmed(gateways, managed, page):
    page.open(managed)
    page.click("#add")
    save(page, name="alice", allow="!10.0.0.32/28, 10.0.0.0/24")
    page.ask("closeFile()")
    page.click("[data-kind=restriction]")
    page.until("$('destinations').textContent.includes('not 10.0.0.32/28')")
    page.click("[data-kind=edit]")
    save(page, allow=page.ask("$('edit-allow').value").replace("/24", "/25"))
    assert alice(gateways).allow == ("10.0.0.0/25", "!10.0.0.32/28")

    page.until("shownClients.rows[0].settings.allow.includes('10.0.0.0/25')")
    page.click("[data-kind=edit]")
    page.fill("#edit-allow", "10.0.0.0/26")
    finish(page, "#save")
    assert page.text("#question") == "Stop excluding 10.0.0.32/28?" and len(alice(gateways).allow) == 2
    finish(page, "#confirmed")
    assert alice(gateways).allow == ("10.0.0.0/26",)


def test_the_editor_shows_why_an_entry_cannot_work(managed, page):
    page.open(managed)
    page.click("#add")
    save(page, name="alice", allow="10.0.0.20, !10.0.0.32/28")
    assert "Excluding 10.0.0.32/28 changes nothing" in page.text("#file-message")
    page.ask("closeFile()")
    page.click("[data-kind=edit]")
    save(page, allow="10.0.0.21, !10.0.0.32/28")
    assert "Excluding 10.0.0.32/28 changes nothing" in page.text("#outcome")


@pytest.mark.parametrize("width", [360, 1400])
def test_the_read_only_page_shows_and_finds_a_list(gateways, managed, serve, page, width):
    longest = [f"10.0.0.{number}:10000-20000/tcp" for number in range(100, 116)]
    change(managed, "add", allow=" ".join(longest))
    change(managed, "add", "bob")
    page.size(width, 740)
    page.open(serve())
    page.until("shownClients?.rows.length")
    page.fill("#find", "10.0.0.115")
    page.ask("search()")
    assert page.ask("shownClients.rows.map((row) => row.id)") == ["alice"]
    page.click("[data-kind=explain]")
    page.until("!$('session').hidden")
    assert all(entry in page.ask("$('session').innerText") for entry in longest)
    assert page.ask("document.documentElement.scrollWidth") <= width


def test_a_new_client_gets_the_typed_list(gateways, managed, page):
    page.open(managed)
    page.click("#add")
    save(page, name="alice", allow=LIST[0])
    assert alice(gateways).allow == LIST[:1]


def test_restricting_the_operators_own_client_asks_first(gateways, managed, serve, page):
    change(managed, "add")
    page.open(serve(manage=True, login=ip_address(alice(gateways).addresses[0])))
    page.click("[data-kind=edit]")
    page.fill("#edit-allow", LIST[0])
    page.click("#save")
    page.until("$('confirm').open")
    assert "This may cut you off" in page.text("#confirm") and alice(gateways).allow == ()
    page.click("#confirmed")
    page.until("!$('edit').open")
    assert alice(gateways).allow == LIST[:1]


@pytest.mark.parametrize("typed", ["", ",", "10.0.0.20/24"])
def test_a_doubtful_list_adds_no_client(gateways, managed, typed):
    result = change(managed, "add", allow=typed)
    assert result["outcome"] == "failed" and "--" not in result["message"]
    assert table(gateways) == {}
