"""The page never undoes what somebody else has changed since it showed a client."""

import json

import pytest

from raftstore.types import Table
from raftstore.wireguard.clients.entry import CLIENTS
from raftstore.wireguard.clients.expiry import expiring, expiry_of
from tests.cli.wireguard_rig import alice, table
from tests.page.rig import MARKUP, change, finish, listed, post

pytestmark = pytest.mark.real_clock

KEPT = "10.0.0.20:443/tcp"
REVOKED = "10.0.0.50"
ADDED = "10.0.0.21:80/tcp"
ADDED_AGAIN = [("remove",), ("add",)]


def somebody(gateways, *commands):
    """Run these commands on alice, and return the table that they leave."""
    for command, *options in commands:
        result = gateways.run("wireguard", command, "alice", *options)
        assert result.exit_code == 0, result.output
    return table(gateways)


@pytest.fixture
def editor(gateways, managed, page):
    """The browser, with alice in the editor."""
    change(managed, "add", label="Guest", expires="2099-01-01 00:00 +00:00", allow=f"{KEPT}, {REVOKED}")
    page.open(managed)
    page.click("[data-kind=edit]")
    return page


def type_into(page, field, text):
    page.ask(f"$('edit-{field}').value = {json.dumps(text)}")


@pytest.mark.parametrize(
    ("field", "typed", "options", "shown"),
    [
        ("allow", f"{KEPT}, {REVOKED}, {ADDED}", ("--allow", KEPT), f"{REVOKED} was removed"),
        ("allow", f"{KEPT}, {ADDED}", ("--allow", "10.0.0.0/24,!10.0.0.32/28"), "!10.0.0.32/28"),
        ("label", "Visitor", ("--label", MARKUP), MARKUP),
        ("expires", "2099-06-01", ("--expires", "2098-03-15 12:00 +00:00"), "Mar 2098"),
    ],
)
def test_a_field_is_replaced_only_after_its_new_value_was_shown(gateways, editor, field, typed, options, shown):
    theirs = somebody(gateways, ("set", *options))
    type_into(editor, field, typed)
    finish(editor, "#save")
    assert table(gateways) == theirs
    assert shown in editor.text("#edit .problem")
    assert editor.ask(f"[$('edit').open, $('edit-{field}').value, document.images.length]") == [True, typed, 0]
    finish(editor, "#save")
    if "!" in shown:
        finish(editor, "#confirmed")
    assert table(gateways) != theirs
    assert (editor.ask("$('edit').open"), editor.problems) == (False, [])


def test_a_repeated_enter_replaces_nothing(gateways, editor):
    theirs = somebody(gateways, ("set", "--allow", KEPT))
    editor.fill("#edit-allow", ADDED)
    for _ in range(2):
        editor.key("Enter")
        editor.until("!isChanging")
    assert table(gateways) == theirs


def test_a_refusal_updates_the_fields_that_were_not_touched(gateways, editor):
    somebody(gateways, ("set", "--allow", KEPT, "--label", "Theirs"))
    editor.fill("#edit-label", "Mine")
    finish(editor, "#save")
    assert editor.ask("[$('edit-label').value, $('edit-allow').value]") == ["Mine", KEPT]
    finish(editor, "#save")
    assert (alice(gateways).label, alice(gateways).allow) == ("Mine", (KEPT,))


@pytest.mark.parametrize(
    "command",
    [("set", "--allow", KEPT), ("set", "--new-key"), ("set", "--address", "10.0.0.13"), ("disable",)],
    ids=" ".join,
)
def test_an_unrelated_change_survives_a_save(gateways, editor, command):
    was_enabled = CLIENTS + "alice" in somebody(gateways, command)
    theirs = alice(gateways)
    editor.fill("#edit-label", "Visitor")
    finish(editor, "#save")
    assert (alice(gateways), CLIENTS + "alice" in table(gateways)) == (theirs._replace(label="Visitor"), was_enabled)


def test_the_same_change_is_no_conflict(gateways, editor):
    """That is also how a save looks when it is repeated after an unknown outcome."""
    somebody(gateways, ("set", "--allow", f"{KEPT},{ADDED}"))
    editor.fill("#edit-allow", f"{ADDED.upper()} {KEPT}")
    finish(editor, "#save")
    assert not editor.ask("$('edit').open")


@pytest.mark.parametrize(
    ("meanwhile", "buttons"),
    [
        ([("set", "--new-key")], ["#replace-key"]),
        ([("set", "--new-key")], ["#remove", "#confirmed"]),
        (ADDED_AGAIN, ["#remove", "#confirmed"]),
        (ADDED_AGAIN, ["#disable"]),
    ],
)
def test_an_action_does_not_hit_a_key_that_the_editor_has_not_seen(gateways, editor, meanwhile, buttons):
    theirs = somebody(gateways, *meanwhile)
    for button in buttons:
        finish(editor, button)
    assert (table(gateways), editor.ask("frontDialog()?.id")) == (theirs, "edit")
    assert "another key" in editor.text("#edit .problem")


@pytest.mark.parametrize("button", ["#save", "[data-kind=toggle]"])
def test_another_client_of_the_same_name_is_left_alone(gateways, managed, page, button):
    change(managed, "add")
    change(managed, "disable")
    page.open(managed)
    page.until("shownClients?.rows.length")
    page.ask("showClients = () => {}")  # The next list is late.
    if button == "#save":
        page.click("[data-kind=edit]")
        page.fill("#edit-label", "Visitor")
    theirs = somebody(gateways, *ADDED_AGAIN, ("disable",))
    finish(page, button)
    assert table(gateways) == theirs
    assert "alice has changed" in page.ask("document.body.innerText")


def test_more_time_does_not_enable_an_expired_client_that_somebody_has_disabled(gateways, managed, page):
    change(managed, "add", expires="1d")
    entries = table(gateways)
    entries |= expiring(entries, "alice", expiry_of(entries, "alice")._replace(at_s=1))
    gateways.nodes["vpn-1"].shared_table = Table(9, {name: value for name, value in entries.items() if value})
    page.open(managed)
    page.click("[aria-checked=false]")
    somebody(gateways, ("disable",))
    type_into(page, "expires", "2099-01-01")
    finish(page, "#save")
    assert CLIENTS + "alice" not in table(gateways)
    assert "It is now disabled" in page.text("#edit .problem")


def test_the_editors_own_save_is_no_conflict(gateways, editor):
    """The second step fails, so the editor stays open with a list that it has saved itself."""
    somebody(gateways, ("set", "--new-key"))
    editor.fill("#edit-allow", f"{ADDED.upper()} {KEPT}")
    finish(editor, "#replace-key")
    assert "allowed destinations are now" not in editor.text("#edit .problem").partition("But the next step")[2]
    editor.fill("#edit-allow", ADDED)
    finish(editor, "#save")
    assert alice(gateways).allow == (ADDED,)


def test_the_editor_knows_its_last_save_before_the_list_does(gateways, editor):
    editor.ask("showClients = () => {}")
    editor.fill("#edit-label", "First")
    finish(editor, "#save")
    editor.click("[data-kind=edit]")
    assert editor.ask("$('edit-label').value") == "First"
    editor.fill("#edit-label", "Second")
    finish(editor, "#save")
    assert alice(gateways).label == "Second"


def test_a_change_just_before_the_commit_is_noticed(gateways, managed, monkeypatch):
    change(managed, "add", allow=f"{KEPT}, {REVOKED}")
    seen = listed(managed)["clients"]["rows"][0]["settings"]
    node = gateways.nodes["vpn-1"]
    before = node.shared_table
    somebody(gateways, ("set", "--allow", KEPT))
    theirs, node.shared_table = node.shared_table, before
    change_table = node.change_table

    async def overtaken(*arguments):
        node.shared_table = theirs
        return await change_table(*arguments)

    monkeypatch.setattr(node, "change_table", overtaken)
    result = change(managed, "update", allow=f"{REVOKED}, {ADDED}", seen=seen)
    assert (result["outcome"], result["current"]["allow"], node.shared_table) == ("failed", [KEPT], theirs)


@pytest.mark.parametrize("seen", ["", [], {}, {"label": None}])
def test_malformed_settings_get_a_message(gateways, managed, seen):
    before = somebody(gateways, ("add",))
    assert (post(managed, {"action": "remove", "name": "alice", "seen": seen})[0], table(gateways)) == (400, before)
