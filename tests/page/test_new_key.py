"""A new key takes effect only after the browser has its file, and the page warns before it cuts off the operator."""

import json
import os
import socket
import subprocess
import sys
from ipaddress import ip_address

import pytest

from raftstore.testing.waiting import wait_until
from raftstore.wireguard.clients.keys import public_key
from tests.cli.wireguard_rig import OTHER_KEY, alice, table, value
from tests.page.rig import change, listed, post

OWN = "You are logged in through"

# The request arrives, but its answer does not. The test ends the wait with `giveUp()`.
DROP_ANSWERS = """{
  const realFetch = fetch, realTimeout = setTimeout;
  let endWait;
  globalThis.setTimeout = (run, ms) => (ms === ANSWER_MS ? void (endWait = run) : realTimeout(run, ms));
  globalThis.fetch = async (url, request) => {
    const answer = await realFetch(url, request);
    if (url !== "change") return answer;
    globalThis.giveUp = () => { globalThis.fetch = realFetch; endWait(); };
    return new Promise(() => {});
  };
}"""


@pytest.fixture
def at_home(gateways, serve):
    """The address of a page whose operator is logged in through alice."""
    gateways.run("wireguard", "add", "alice", "--preshared-key")
    return serve(manage=True, login=ip_address(alice(gateways).addresses[0]))


def key_in(configuration):
    return public_key(*value(configuration, "PrivateKey"))


def commit(address, draft):
    return change(address, "commit-key", ticket=draft["ticket"])


@pytest.mark.real_clock
def test_the_command_never_replaces_the_operators_key_before_it_has_delivered_it(gateways):
    gateways.run("wireguard", "add", "alice")
    before = table(gateways)
    command = [sys.executable, "-m", "raftstore", "page", "--manage", "--config", str(gateways.path)]
    login = {
        "SSH_CONNECTION": f"{alice(gateways).addresses[0]} 50000 10.0.0.1 22",
        "DISPLAY": "",
        "WAYLAND_DISPLAY": "",
    }
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=os.environ | login) as process:
        try:
            address = process.stdout.readline().strip()
            assert (change(address, "draft-key")["outcome"], table(gateways)) == ("done", before)
            assert listed(address)["clients"]["rows"][0]["is_login"]
        finally:
            process.kill()


def test_a_port_that_is_in_use_gets_advice(cluster):
    with socket.create_server(("127.0.0.1", 0)) as earlier:
        port = earlier.getsockname()[1]
        result = cluster.run("page", "--port", str(port))
    assert (result.exit_code, f"`ss -ltnp sport = :{port}` shows the process" in result.stderr) == (1, True)


def test_a_draft_changes_nothing_until_it_is_committed(gateways, at_home):
    before = table(gateways)
    draft = change(at_home, "draft-key")
    assert table(gateways) == before
    assert value(draft["configuration"], "PrivateKey")[0] not in draft["ticket"]
    change(at_home, "update", label="This does not outdate the file")
    assert (commit(at_home, draft)["outcome"], alice(gateways).key) == ("done", key_in(draft["configuration"]))
    shown = gateways.run("wireguard", "show", "alice").stdout
    assert shown.splitlines()[2:] == draft["configuration"].splitlines()[2:]


def test_a_new_key_comes_with_a_new_preshared_key(gateways, at_home):
    stolen = value(gateways.run("wireguard", "show", "alice").stdout, "PresharedKey")
    commit(at_home, change(at_home, "draft-key"))
    assert value(gateways.run("wireguard", "show", "alice").stdout, "PresharedKey") not in ([], stolen)


def test_a_commit_can_be_repeated_even_after_a_restart(gateways, at_home, serve):
    draft = change(at_home, "draft-key")
    commit(at_home, draft)
    committed = table(gateways)
    assert (commit(serve(manage=True), draft)["outcome"], table(gateways)) == ("done", committed)


def test_of_two_tabs_only_the_first_commits(gateways, at_home):
    first, second = change(at_home, "draft-key"), change(at_home, "draft-key")
    assert [commit(at_home, draft)["outcome"] for draft in (first, second)] == ["done", "failed"]
    assert alice(gateways).key == key_in(first["configuration"])


@pytest.mark.parametrize(
    "meanwhile",
    [
        [("set", "--address", "10.0.0.13")],
        [("set", "--preshared-key")],
        [("remove",)],
        [("remove",), ("add", "--preshared-key")],
    ],
    ids=["address", "preshared key", "removed", "added again"],
)
def test_an_outdated_file_does_not_take_effect(gateways, at_home, meanwhile):
    draft = change(at_home, "draft-key")
    for command in meanwhile:
        assert gateways.run("wireguard", *command, "alice").exit_code == 0
    before = table(gateways)
    assert (commit(at_home, draft)["outcome"], table(gateways)) == ("failed", before)


@pytest.mark.parametrize("fields", [{}, {"ticket": ""}, {"ticket": "x y"}, {"ticket": OTHER_KEY}], ids=range(4))
def test_a_malformed_ticket_changes_nothing(gateways, at_home, fields):
    before = table(gateways)
    text = post(at_home, {"action": "commit-key", "name": "alice", **fields})[1]
    assert (json.loads(text)["outcome"], table(gateways)) == ("failed", before)


# --- in the browser


def draft_in_browser(page):
    page.click("[data-kind=edit]")
    page.click("#replace-key", times=2)
    page.until("$('file').open")
    return key_in(page.text("#configuration"))


def verdict_becomes(page, verdict):
    page.until(f"$('effect').firstElementChild.textContent === '{verdict}'")


@pytest.mark.real_clock
def test_the_dialog_says_whether_its_file_is_in_effect(gateways, managed, page):
    change(managed, "add")
    before = table(gateways)
    page.open(managed)
    draft_in_browser(page)
    verdict_becomes(page, "This file is not in effect yet.")
    page.click("#close-file")
    page.frames()
    assert not page.ask("$('confirm').open")  # Nothing is lost, because the current key stays.
    page.until("$('outcome').textContent.includes('was not replaced') && !$('configuration').textContent")
    assert table(gateways) == before

    draft_in_browser(page)
    commit(managed, change(managed, "draft-key"))
    page.click("#commit")
    page.until("document.querySelector('#file .problem').textContent.includes('alice has changed since')")
    verdict_becomes(page, "This file is not in effect yet.")
    page.click("#close-file")
    page.until("!file && shownClients.rows[0].settings.key !== edited.settings.key")

    key = draft_in_browser(page)
    page.click("#commit")
    verdict_becomes(page, "This file is in effect.")
    assert (alice(gateways).key, page.text("#own-key"), page.problems) == (key, "", [])


@pytest.mark.real_clock
@pytest.mark.parametrize("is_disabled_late", [False, True], ids=["before the draft", "before the commit"])
def test_a_new_key_says_that_a_disabled_client_cannot_connect(gateways, managed, page, is_disabled_late):
    change(managed, "add")
    if not is_disabled_late:
        change(managed, "disable")
    page.open(managed)
    draft_in_browser(page)
    assert ("keeps working" in page.text("#effect")) == is_disabled_late
    assert ("disabled" in page.text("#effect")) != is_disabled_late
    change(managed, "disable")
    page.click("#commit")
    page.until("newKey.stage === 'done'")
    assert "still disabled" in page.text("#effect") and "in effect" not in page.text("#effect")


@pytest.mark.real_clock
def test_the_operator_has_the_file_when_the_tunnel_drops(gateways, at_home, page, tmp_path):
    page.call("Page.setDownloadBehavior", behavior="allow", downloadPath=str(tmp_path))
    page.open(at_home)
    key = draft_in_browser(page)
    assert OWN in page.text("#own-key") and page.ask("$('commit').disabled")
    page.click("#download")
    saved = tmp_path / "alice.conf"
    wait_until(lambda: saved.exists() and saved.read_text())  # The browser reserves the name with an empty file.
    page.ask(DROP_ANSWERS)
    page.click("#commit")
    page.until("globalThis.giveUp")
    assert alice(gateways).key == key == key_in(saved.read_text())
    page.ask("$('file').close()")  # as Escape does
    page.click("#declined")
    page.ask("giveUp()")
    verdict_becomes(page, "This file may be in effect.")
    assert key_in(page.text("#configuration")) == key
    assert page.ask("!dispatchEvent(new Event('beforeunload', { cancelable: true }))")  # Closing the tab asks first.
    page.click("#commit")
    verdict_becomes(page, "This file is in effect.")
    assert page.problems == []


@pytest.mark.real_clock
def test_the_page_warns_before_it_cuts_off_the_operator(gateways, at_home, page):
    gateways.run("wireguard", "add", "bob")
    before = table(gateways)
    page.open(at_home)
    for name, is_own in (("bob", False), ("alice", True)):
        page.click(f"[aria-label='Edit {name}']")
        page.click("#remove")
        page.until("$('confirm').open")
        assert (OWN in page.text("#cuts-you-off")) == is_own
        page.click("#confirm [data-close]")
        page.click("#edit [data-close]")

    page.click("[aria-label='Edit alice']")
    page.ask("$('edit-expires').value = '2099-01-31'")
    page.click("#save")
    page.until("$('confirm').open")
    assert (OWN in page.text("#cuts-you-off"), table(gateways)) == (True, before)
    page.click("#confirm [data-close]")
    page.click("#edit [data-close]")
    page.click("#confirmed")  # Discard the date.

    page.click("[data-kind=toggle][data-client=alice]")
    page.until("$('confirm').open")
    assert (OWN in page.text("#cuts-you-off"), table(gateways)) == (True, before)
    page.ask(DROP_ANSWERS)
    page.click("#confirmed")
    page.until("globalThis.giveUp")
    page.ask("giveUp()")
    page.until("$('outcome').textContent.includes('it stops the tunnel through which you were logged in')")
    assert table(gateways) != before
