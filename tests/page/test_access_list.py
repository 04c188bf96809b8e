"""The editor sets, shows, keeps and removes a client's access list."""

from ipaddress import ip_address

import pytest

from tests.cli.wireguard_rig import alice, table
from tests.page.rig import change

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
    save(page)
    assert alice(gateways).allow == ()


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
