"""In the browser: no control loses what was typed or the only copy of a key, and none is offered in vain."""

import time
from datetime import datetime

import pytest

from raftstore.types import Table
from raftstore.wireguard.clients.entry import CLIENTS, DISABLED
from raftstore.wireguard.clients.expiry import Expiry, expiring, expiry_of
from tests.cli.wireguard_rig import alice, table, value
from tests.page.rig import change

pytestmark = pytest.mark.real_clock

ASKS_BEFORE_LEAVING = "!dispatchEvent(new Event('beforeunload', { cancelable: true }))"
# After one more poll, requests hang until `reconnect()`. `skip(ms)` runs the timers that are due by then.
OUTAGE = """{
  const realFetch = fetch, timers = new Map(), back = Promise.withResolvers();
  let now = 0, last = 1e6;
  for (let id = setTimeout(() => {}); id > 0; id--) clearTimeout(id);
  globalThis.setTimeout = (run, ms) => { timers.set(++last, { run, at: now + ms }); return last; };
  globalThis.clearTimeout = (id) => timers.delete(id);
  AbortSignal.timeout = (ms) => {
    const controller = new AbortController();
    setTimeout(() => controller.abort(), ms);
    return controller.signal;
  };
  globalThis.skip = (ms) => {
    for (const end = now + ms; now <= end; now += 100) {
      for (const [id, { run, at }] of timers) if (at <= now && timers.delete(id)) run();
    }
  };
  globalThis.reconnect = back.resolve;
  const hang = (...request) => back.promise.then(() => realFetch(...request));
  ask().then(() => { globalThis.fetch = hang; });
}"""


def reported(page, words):
    page.until(f"$('outcome').textContent.includes('{words}')")


def escape(page):
    page.call("Input.dispatchKeyEvent", type="rawKeyDown", key="Escape", windowsVirtualKeyCode=27)


def test_each_button_saves_what_was_typed(gateways, managed, page):
    """In Santiago, 6 September 2099 begins at 01:00."""
    change(managed, "add")
    change(managed, "disable")
    page.call("Emulation.setTimezoneOverride", timezoneId="America/Santiago")
    page.open(managed)
    page.click("[data-kind=edit]")
    page.ask("$('edit-expires').value = '2099-09-06'")
    page.click("#enable")
    page.until("!$('edit').open")
    assert expiry_of(table(gateways), "alice").at_s == datetime.fromisoformat("2099-09-06 01:00-03:00").timestamp()
    assert "2099 at 01:00 GMT-3. alice is enabled." in page.text("#outcome")
    page.until("document.querySelector('[aria-checked=true]')")
    for button in ("disable", "replace-key"):
        page.click("[data-kind=edit]")
        page.fill("#edit-label", button)
        assert page.text(f"#{button}").startswith("Save and ")
        page.click(f"#{button}")
        page.until("!$('edit').open")
        assert (alice(gateways).label, DISABLED + "alice" in table(gateways)) == (button, True)
    assert page.problems == []


def test_nothing_is_closed_without_asking(gateways, managed, page):
    def is_kept(dialog):
        escape(page)
        page.until("$('confirm').open")
        escape(page)
        page.until("!$('confirm').open")
        return page.ask(f"$('{dialog}').open && {ASKS_BEFORE_LEAVING}")

    page.open(managed)
    page.click("#add")
    page.fill("#edit-name", "alice")
    page.click("#more-fields summary")
    page.fill("#edit-addresses", "10.0.0.13")
    page.click("#edit-has-preshared")
    assert is_kept("edit")
    page.ask("ask()")
    page.click("#save")
    page.until("$('file').open")
    assert is_kept("file")
    assert alice(gateways).addresses == ("10.0.0.13",) and value(page.text("#configuration"), "PresharedKey")
    page.click("#close-file")
    page.click("#confirmed")
    page.until("!$('configuration').textContent")
    assert (page.ask(ASKS_BEFORE_LEAVING), page.problems) == (False, [])


def test_a_switch_takes_one_step_unless_its_client_has_expired(gateways, managed, page):
    change(managed, "add")
    page.open(managed)
    page.click("[role=switch]")
    reported(page, "alice is disabled")
    page.click("[aria-checked=false]", times=2)
    reported(page, "alice is enabled")
    assert list(table(gateways)) == [CLIENTS + "alice"]

    expired = expiring(table(gateways), "alice", Expiry(alice(gateways).key, int(time.time()) - 60))
    gateways.nodes["vpn-1"].shared_table = Table(9, {name: entry for name, entry in expired.items() if entry})
    change(managed, "add", "bob")  # This makes the page list the clients again.
    page.ask("ask()")
    page.until("document.querySelector('#clients .state').textContent === 'expired'")
    page.click("[aria-checked=false]")
    page.until("$('edit').open")
    assert "alice has expired" in page.text("#edit-hint") and DISABLED + "alice" in table(gateways)
    assert page.problems == []


def test_an_outage_is_red_and_offers_no_change(gateways, managed, page):
    offered = "document.querySelectorAll('main [data-changes]:enabled').length"
    colour = "getComputedStyle(document.querySelector('header')).backgroundColor"
    change(managed, "add")
    gateways.nodes["vpn-1"].extra_status = {"nodes": []}
    page.size(390, 740)
    page.open(managed)
    page.until(f"document.querySelector('#clients tr') && {offered} >= 3")
    assert page.ask("$('clients').getBoundingClientRect().top") < 740 / 3
    before = page.ask(colour)
    for node in gateways.nodes.values():
        node.leader = None
    page.ask("ask()")
    page.until(f"$('sentence').textContent === 'The VPN is down.' && {offered} === 0")
    assert page.ask(colour) != before


def test_silence_makes_the_page_stale_and_aborts_no_change(managed, page):
    page.open(managed)
    page.click("#add")
    page.fill("#edit-name", "alice")
    page.ask(OUTAGE)
    page.click("#save")
    page.ask("skip(15000)")
    assert page.text("#sentence") == "The connection is lost."
    assert "the VPN may be down" in page.text("#advice") and page.ask("$('add').disabled && !$('stale').hidden")
    assert "Keep this tab open" in page.text("#edit .problem")
    page.ask("skip(600000), reconnect()")
    page.until("$('file').open && !$('add').disabled && $('stale').hidden")
    assert value(page.text("#configuration"), "PrivateKey")


def test_a_hidden_tab_gives_no_old_verdict(address, page):
    def hide(is_hidden):
        page.ask(f"void Object.defineProperty(document, 'hidden', {{ value: {is_hidden:d}, configurable: true }})")
        page.ask("document.dispatchEvent(new Event('visibilitychange')), skip(15000)")

    page.open(address)
    page.until("document.title === 'The cluster serves.'")
    page.ask(OUTAGE)
    hide(True)
    assert page.ask("document.title") == "This page is paused."
    hide(False)
    assert page.ask("document.title") == "The connection is lost."


def test_an_old_tab_knows_that_it_has_changed_nothing(managed, page):
    page.open(managed)
    page.click("#add")
    page.fill("#edit-name", "alice")
    page.ask("history.replaceState(null, '', '/an-earlier-token/'), $('save').click()")
    page.until("document.querySelector('#edit .problem').textContent")
    assert page.text("#edit .problem").endswith("Nothing was changed.")
    page.until("$('sentence').textContent === 'This URL is no longer valid.' && $('save').disabled")
