"""An administrator runs a real VPN from a real browser, and a stock client uses the QR code that it shows."""

import contextlib
import json
import os
import subprocess
import sys

import pytest

from jepsen_like.tunnel.user import why_no_laboratory
from raftstore.system.programs import run, which
from raftstore.testing.devices import make_device
from raftstore.testing.files import CONFIG_NAME
from tests.support import browser as browsers
from tests.wireguard.documented import start
from tests.wireguard.example_network import SERVERS
from tests.wireguard.running_network import RunningNetwork

pytestmark = pytest.mark.real_clock


@pytest.fixture
def net(tmp_path):
    if browsers.path() is None or which("zbarimg") is None:
        pytest.skip("install chromium-headless-shell and zbar-tools")
    if why := why_no_laboratory():
        pytest.skip(why)
    with contextlib.ExitStack() as stack:
        made = RunningNetwork(stack, tmp_path, 2)
        made.more_keys = {"networks": [f"{SERVERS[4]}/32"]}
        start(made, "floating", "NAT")
        made.wait_until_proven()
        yield made


@pytest.fixture
def page(net):
    command = [sys.executable, "-m", "raftstore", "page", "--manage", "-c", str(net.nodes.directory / CONFIG_NAME)]
    headless = {name: text for name, text in os.environ.items() if not name.endswith("DISPLAY")}
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=headless) as server:
        try:
            with browsers.browser() as browser:
                browser.open(server.stdout.readline().strip())
                yield browser
        finally:
            server.kill()


def pings(net):
    ping = ["ping", "-c", "3", "-i", "0.2", "-W", "1", SERVERS[4]]
    return subprocess.run([*net.client.enter, *ping], capture_output=True).returncode == 0


def press(net, page, button, outcome):
    """A busy machine may cost a node its lease for a moment. The page then says so, and the button stays."""

    def attempt():
        page.click(button)
        page.until("!document.body.ariaBusy")
        return outcome in page.text("#outcome")

    net.wait(attempt)


def test_a_phone_is_added_moved_and_disabled_in_the_browser(net, page, tmp_path):
    page.dark(True)  # The code must not follow the theme.
    page.click("#add")
    page.fill("#edit-name", "phone")
    page.click("#save")
    page.until("$('file').open")
    page.frames()
    page.picture(tmp_path / "screen.png")
    make_device(net.client).connect(run("zbarimg", "--quiet", "--raw", "--nodbus", str(tmp_path / "screen.png")))
    page.click("#file [data-close]")
    page.click("#confirmed")  # It was scanned.
    net.wait(lambda: pings(net))
    page.until("document.querySelector('#clients .state')?.textContent === 'connected'")

    page.click("[data-kind=explain]")
    page.until("$('origin').textContent.startsWith('Added by ')")
    assert "+wireguard/phone" in net.command("audit", "tail", "--session", "phone").stdout

    _, standby = net.holder_and_standby()
    page.until(f"$('moves').textContent === 'Move the virtual IP to {standby}'")
    page.click("#moves button")
    press(net, page, "#confirmed", f"{standby} holds the virtual IP")
    # The page says so only while a client gets answers.
    net.wait(lambda: pings(net) and page.text("#sentence") == f"The VPN is up on {standby}.")
    assert page.ask("visible.map((lane) => lane.label)") == ["virtual IP"]

    press(net, page, "[data-kind=toggle][aria-checked=true]", "phone is disabled")
    net.wait(lambda: not pings(net))
    page.until("document.querySelector('#clients .state').textContent === 'disabled'")
    assert json.loads(net.command("session", "get", "phone", "-o", "json").stdout)["session"]["reason"] == "DISABLED"
    assert not pings(net)

    for name in ("witness", standby):
        net.nodes.kill(name)
    page.until("$('sentence').textContent === 'The VPN may be down.'")
    assert "powered off" in page.text("#steps")
    assert page.ask("document.querySelectorAll('main [data-changes]:enabled').length") == 0
    assert page.problems == []


def test_the_editor_does_not_restore_access_that_a_command_has_revoked(net, page):
    kept, revoked, added = (f"{SERVERS[4]}:{port}/tcp" for port in (22, 443, 80))
    net.command("wireguard", "add", "anna", "--allow", f"{kept},{revoked}")
    page.click("[data-kind=edit]")
    net.command("wireguard", "set", "anna", "--allow", kept)
    page.fill("#edit-allow", f"{kept}, {revoked}, {added}")
    page.click("#save")
    page.until("!isChanging")
    assert f"{revoked} was removed" in page.text("#edit .problem")
    assert revoked not in net.command("wireguard", "list").stdout

    page.fill("#edit-allow", f"{kept}, {added}")
    press(net, page, "#save", f"Its allowed destinations are now {kept}, {added}.")
    page.click("[data-kind=restriction]")
    page.until(f"$('destinations').textContent.includes('{added}')")
    page.until("$('history').textContent.match(/access list change/g)?.length === 2")
    page.until("$('history-heading').textContent === 'History, newest first.'")
    assert "is added" in page.text("#history li:last-child") and page.problems == []
