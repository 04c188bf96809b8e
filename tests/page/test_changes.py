"""`raftstore page --manage`: who may change something, and that a change is the same as that of the command."""

import asyncio
import json
import logging
import re
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime

import pytest

from raftstore.errors import OutcomeUnknown, Unavailable
from raftstore.manage.cluster import Cluster
from raftstore.manage.views import TimedOut
from raftstore.page.file_names import file_name
from raftstore.page.server import HEADERS
from raftstore.testing.waiting import wait_until
from raftstore.types import OpId, Reason
from raftstore.wireguard.clients.entry import CLIENTS, DISABLED
from raftstore.wireguard.clients.expiry import expiry_of
from raftstore.wireguard.clients.keys import public_key
from tests.cli.wireguard_rig import OTHER_KEY, alice, table, value, without_retired
from tests.page.rig import KEY, MARKUP, TOKEN, ask, change, listed, post

ADD = {"action": "add", "name": "alice"}


# --- who gets in


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"Origin": "https://evil.example"}, 403),
        ({"Origin": "http://127.0.0.1:1"}, 403),  # another program on this machine
        ({"Origin": "null"}, 403),
        ({"Origin": None}, 403),
        ({"Content-Type": "text/plain"}, 403),  # what a form can send
        ({"Origin": "http://evil.example", "Host": "evil.example"}, 404),  # a name that points at the loopback address
    ],
)
def test_only_the_page_itself_changes_anything(gateways, managed, headers, status):
    assert post(managed, ADD, **headers)[0] == status
    assert table(gateways) == {}


@pytest.mark.parametrize("method", ["GET", "HEAD", "PUT", "OPTIONS"])
def test_no_other_method_changes_anything_or_admits_another_site(gateways, managed, method):
    status, _, headers = post(managed, ADD, method)
    assert (status, table(gateways)) == (405, {})
    assert "Access-Control-Allow-Origin" not in headers


@pytest.mark.parametrize("token", ["guess", "", TOKEN[:-1]])
def test_a_change_needs_the_token(gateways, managed, token):
    assert (post(managed.replace(TOKEN, token), ADD)[0], table(gateways)) == (404, {})


def test_without_manage_the_page_is_read_only(gateways, serve):
    address = serve()
    status, text, _ = post(address, ADD)
    assert (status, "--manage" in text, table(gateways)) == (403, True, {})
    assert ask(address, "state")["can_manage"] is False


def test_ssh_may_forward_from_another_port(gateways, managed):
    assert post(managed, ADD, Host="localhost:9000", Origin="http://localhost:9000")[0] == 200
    assert alice(gateways)


def test_manage_needs_a_vpn(cluster):
    result = cluster.run("page", "--manage")
    assert (result.exit_code, "no [wireguard] table" in result.stderr) == (2, True)


@pytest.mark.parametrize(
    "body",
    [
        *(b"", b"\xff", b"[" * 9_000, b" " * 20_000, [], {"action": "add"}),
        *(ADD | {"label": 5}, ADD | {"private_key": "x"}, ADD | {"action": "update", "public_key": OTHER_KEY}),
    ],
    ids=range(9),
)
def test_a_malformed_request_gets_a_message(gateways, managed, body):
    status, text, _ = post(managed, body)
    assert (status in (400, 413), json.loads(text)["outcome"], table(gateways)) == (True, "failed", {})


# --- what a change does


def test_a_client_goes_through_its_whole_life(gateways, managed):
    added = change(managed, "add", label="Zoë's phone", expires="2099-03-31 00:00 +02:00")
    assert public_key(*value(added["configuration"], "PrivateKey")) == alice(gateways).key
    assert expiry_of(table(gateways), "alice").at_s == datetime.fromisoformat("2099-03-31 00:00+02:00").timestamp()
    assert [row["label"] for row in listed(managed)["clients"]["rows"]] == ["Zoë's phone"]

    assert change(managed, "update", label="")["message"] == "Updated alice."
    assert (alice(gateways).label, bool(expiry_of(table(gateways), "alice"))) == (None, True)
    wait_until(lambda: listed(managed)["clients"]["rows"][0]["label"] is None)
    assert change(managed, "update", expires="never")["message"] == "Updated alice. alice never expires."

    draft = change(managed, "draft-key")
    change(managed, "commit-key", ticket=draft["ticket"])
    replaced = draft["configuration"]
    assert replaced != added["configuration"] and public_key(*value(replaced, "PrivateKey")) == alice(gateways).key
    for action, left in (("disable", [DISABLED + "alice"]), ("enable", [CLIENTS + "alice"]), ("remove", [])):
        assert (change(managed, action)["outcome"], list(without_retired(table(gateways)))) == ("done", left)


@pytest.mark.parametrize(
    ("order", "command"),
    [
        (("add", "alice"), ("add", "alice")),
        (("disable", "bob"), ("disable", "bob")),
        (("draft-key", "bob"), ("set", "bob", "--new-key")),
        (("move", "vpn-2"), ("move", "--address", "--to", "vpn-2")),
        (("move", "vpn-9"), ("move", "--address", "--to", "vpn-9")),
    ],
)
def test_a_refusal_has_the_words_of_the_command(gateways, managed, order, command):
    change(managed, "add")
    result = change(managed, *order)
    assert result["outcome"] == "failed"
    assert f"raftstore: {result['message']}\n" == gateways.run("wireguard", *command).stderr


def test_a_date_in_the_past_adds_no_client(gateways, managed):
    assert "is in the past" in change(managed, "add", expires="2020-01-01 00:00 +00:00")["message"]
    assert table(gateways) == {}


def test_without_a_majority_nothing_is_changed(gateways, managed):
    for node in gateways.nodes.values():
        node.leader, node.failure = None, Unavailable(Reason.NO_QUORUM)
    result = change(managed, "add")
    assert (result["outcome"], table(gateways)) == ("failed", {})
    assert "NO_QUORUM" in result["message"] and "Nothing was changed" in result["message"]


def test_a_private_key_is_sent_once_and_neither_cached_nor_logged(managed, caplog):
    caplog.set_level(logging.DEBUG)
    _, text, headers = post(managed, ADD)
    [key] = value(json.loads(text)["configuration"], "PrivateKey")
    assert headers["Cache-Control"] == HEADERS["Cache-Control"] == "no-store"
    assert key not in json.dumps([listed(managed), ask(managed, "session?id=alice"), change(managed, "add")])
    assert key not in caplog.text


def test_a_client_is_not_changed_twice_at_the_same_time(gateways, managed):
    change(managed, "add")
    draft = change(managed, "draft-key")
    node = gateways.nodes["vpn-1"]
    node.hold = asyncio.Event()
    with ThreadPoolExecutor(1) as thread:
        first = thread.submit(change, managed, "commit-key", ticket=draft["ticket"])
        wait_until(lambda: node.running)
        assert change(managed, "draft-key")["message"].startswith("Another change of alice is still running")
        gateways.call(node.hold.set)
        assert first.result()["outcome"] == "done"
    assert public_key(*value(draft["configuration"], "PrivateKey")) == alice(gateways).key


def test_a_file_too_large_for_a_qr_code_is_not_lost(gateways, serve):
    networks = ", ".join(f'"fd00:1234:5678:{number}::/64"' for number in range(200))
    gateways.path.write_text(gateways.path.read_text().replace('"10.0.0.0/24"', networks))
    added = change(serve(manage=True), "add")
    assert (added["qr"], "too large" in added["message"], "PrivateKey" in added["configuration"]) == (None, True, True)


def test_a_new_client_may_bring_its_address_and_keys(gateways, managed):
    added = change(managed, "add", addresses="10.0.0.13/32", public_key=OTHER_KEY, preshared_key=KEY)
    assert (alice(gateways).addresses, alice(gateways).key) == (("10.0.0.13",), OTHER_KEY)
    assert (value(added["configuration"], "PresharedKey"), added["qr"]) == ([KEY], None)
    assert value(change(managed, "add", "bob", preshared_key="generate")["configuration"], "PresharedKey")


def test_two_clients_get_different_file_names(managed):
    names = ("accounting-team-laptop", "accounting-team-phone", "accounting-team", "alice", "Alice")
    files = [change(managed, "add", name)["file_name"] for name in names]
    assert len({file.lower() for file in files}) == len(names)
    assert all(re.fullmatch(r"[A-Za-z0-9_.-]{1,15}\.conf", file) for file in files)
    assert (files[3], change(managed, "draft-key", names[0])["file_name"]) == ("alice.conf", files[0])


def test_a_shortened_file_name_is_not_the_name_of_another_client():
    long = "accounting-team-laptop"
    first = file_name(long, [])
    short = first.removesuffix(".conf")
    assert first not in (file_name(short, [long]), file_name(long, [short]))


@pytest.mark.parametrize("gone", [(), ("vpn-1", "vpn-2")], ids=["slow gateways", "no gateway"])
def test_a_change_never_goes_to_the_witness(gateways, managed, monkeypatch, gone):
    """The gateways run, but do not report their status in time."""
    status_of = Cluster.status_of

    async def only_the_witness(cluster, node):
        return await status_of(cluster, node) if node.id == "vpn-3" else TimedOut("slow")

    monkeypatch.setattr(Cluster, "status_of", only_the_witness)
    gateways.gone.update(gone)
    witness = gateways.nodes["vpn-3"]
    witness.extra_status = {"is_witness": True}
    result = change(managed, "add")
    assert (result["outcome"], len(table(gateways))) == (("failed", 0) if gone else ("done", 1))
    assert not witness.shared_table.entries


# --- in the browser


def add_in_browser(page, label="", times=1):
    page.click("#add")
    page.fill("#edit-name", " alice ")
    page.fill("#edit-label", label)
    page.click("#save", times)


@pytest.mark.real_clock
def test_a_double_click_adds_one_client_whose_key_is_shown_once(gateways, managed, page, tmp_path):
    page.size(360, 740)
    page.call("Page.setDownloadBehavior", behavior="allow", downloadPath=str(tmp_path))
    page.open(managed)
    page.urls.clear()
    add_in_browser(page, MARKUP, times=2)
    page.click("#download")
    saved = tmp_path / "alice.conf"
    wait_until(lambda: saved.exists() and saved.read_text())  # The browser reserves the name with an empty file.
    [key] = value(saved.read_text(), "PrivateKey")
    assert public_key(key) == alice(gateways).key
    assert page.ask("[$('file').scrollWidth, document.documentElement.scrollWidth].every((width) => width <= 360)")
    page.click("#file [data-close]")
    page.until("!$('qr').width && document.querySelector('#clients button')")
    assert key not in page.ask("document.documentElement.outerHTML") + str(page.urls)
    assert page.urls.count(f"{managed}change") == 1
    assert (page.text("#clients button"), page.ask("document.images.length")) == (MARKUP, 0)
    assert page.problems == []


@pytest.mark.real_clock
def test_removing_asks_first(gateways, managed, page):
    """Neither a double click nor Enter is an answer."""
    change(managed, "add")
    before = table(gateways)
    page.open(managed)
    page.click("[data-kind=edit]")
    colors = "[...document.querySelectorAll('#remove, #edit [data-close]')].map((each) => getComputedStyle(each).color)"
    assert len(set(page.ask(colors))) == 2
    page.click("#remove", times=2)
    page.until("$('confirm').open")
    assert "alice?" in page.text("#question")
    page.ask("$('confirm').close()")
    page.click("#remove")
    page.key("Enter")
    page.until("!$('confirm').open")
    assert table(gateways) == before
    page.click("#remove")
    page.click("#confirmed")
    page.until("!$('edit').open")
    assert table(gateways) != before
    assert page.problems == []


@pytest.mark.real_clock
def test_the_editor_sends_only_what_was_changed_and_reads_dates_in_the_browsers_zone(gateways, managed, page):
    at_s = int(time.time()) + 86_400
    change(managed, "add", expires=f"@{at_s}")
    page.call("Emulation.setTimezoneOverride", timezoneId="America/St_Johns")
    page.open(managed)
    page.click("[data-kind=edit]")
    page.fill("#edit-label", "Reception")
    page.key("Enter")
    page.until("document.querySelector('#clients button').textContent === 'Reception'")
    assert expiry_of(table(gateways), "alice").at_s == at_s
    page.until("document.activeElement.ariaLabel === 'Edit alice'")
    page.key("Enter")
    page.ask("$('edit-expires').value = '2099-01-31'")
    page.click("#save")
    page.until("$('outcome').textContent.includes('It expires on 31 Jan 2099 at 00:00 GMT-3:30.')")
    assert expiry_of(table(gateways), "alice").at_s == datetime.fromisoformat("2099-01-31 00:00-03:30").timestamp()


@pytest.mark.real_clock
def test_a_refusal_keeps_the_input(managed, page):
    change(managed, "add")
    page.open(managed)
    add_in_browser(page, "Reception")
    page.until("document.querySelector('#edit .problem').textContent.includes('alice')")
    assert page.ask("[$('edit').open, $('edit-label').value]") == [True, "Reception"]


@pytest.mark.real_clock
@pytest.mark.parametrize("lost_by", ["the node", "the browser"])
def test_an_unknown_outcome_is_shown_as_that(gateways, managed, page, monkeypatch, lost_by):
    async def lose(*_):
        raise OutcomeUnknown(OpId("vpn-1", 1, 1), Reason.NO_QUORUM)

    page.open(managed)
    page.until("!$('add').hidden")
    if lost_by == "the node":
        monkeypatch.setattr(gateways.nodes["vpn-1"], "change_table", lose)
    else:
        page.ask("fetch = ((real) => (url) => url === 'change' ? Promise.reject(new Error()) : real(url))(fetch)")
    add_in_browser(page)
    page.until("document.querySelector('#edit .problem').textContent.startsWith('outcome unknown')")
    assert "replace its key" in page.text("#edit .problem")
    assert page.ask("[$('edit').open, $('edit-name').value]") == [True, " alice "]
