"""Every released copy of an OpenVPN script is recognized, and nobody is admitted through those from before 0.11.0."""

import hashlib
import shutil
import subprocess

import pytest

from jepsen_like.tunnel.waiting import until
from raftstore import deploy
from raftstore.hook.released_scripts import CHECKSUMS
from raftstore.hook.scripts import SCRIPTS, Age, recognize
from raftstore.install import RunOptions
from tests.examples import openvpn_rig
from tests.examples.openvpn_denials import assert_refused, wait_for_warning, wait_without_warnings
from tests.examples.openvpn_rig import UDP, OpenVpnGateways
from tests.install.scratch_machine import Desk, Host
from tests.released.releases import FIRST_WITH_CHECKED_LOGINS, LAST_RELEASE, RELEASES

LAST_UNCHECKED = RELEASES[RELEASES.index(FIRST_WITH_CHECKED_LOGINS) - 1]


def scripts_of(release):
    """The first of them were only in examples/, which now has links."""
    found = {}
    for folder in ("examples", "raftstore/deploy"):
        for name in SCRIPTS:
            command = [
                "git",
                "-C",
                deploy.path(deploy.UNIT).parent,
                "show",
                f"{release.commit}:{folder}/openvpn/{name}",
            ]
            if (shown := subprocess.run(command, capture_output=True, check=False)).returncode == 0:
                found[name] = shown.stdout
    return found


def write_scripts(directory, scripts):
    directory.mkdir(exist_ok=True)
    for name, text in scripts.items():
        (directory / "draft").write_bytes(text)
        (directory / "draft").chmod(0o755)
        (directory / "draft").rename(directory / name)


def test_the_checksums_are_those_of_the_released_commits():
    released = {name: set() for name in SCRIPTS}
    for release in RELEASES:
        for name, text in scripts_of(release).items():
            released[name].add(hashlib.sha256(text).hexdigest())
    assert released == CHECKSUMS, "update raftstore/hook/released_scripts.py"


@pytest.mark.parametrize("release", [release for release in RELEASES if release is not RELEASES[0]])
@pytest.mark.parametrize("edit", [b"", b"# edited\n"], ids=["unedited", "edited"])
def test_a_released_script_is_outdated_if_it_has_changed_since(tmp_path, release, edit):
    """A failure may mean that a changed script needs this release in its header, and in raftstore/hook/scripts.py."""
    scripts = scripts_of(release)
    assert len(scripts) >= 3
    for name, text in scripts.items():
        (tmp_path / name).write_bytes(text + edit)
        if name in ("hook", "client-connect") and RELEASES.index(release) <= RELEASES.index(LAST_UNCHECKED):
            age = Age.UNSAFE
        else:
            age = Age.CURRENT if text == deploy.path(f"openvpn/{name}").read_bytes() else Age.OUTDATED
        assert recognize(name, tmp_path / name) == (name, tmp_path / name, age, not edit)


@pytest.mark.parametrize("release", [LAST_UNCHECKED, LAST_RELEASE])
def test_install_brings_released_scripts_up_to_date(tmp_path, release):
    host = Host(tmp_path / "root")
    write_scripts(host.etc, scripts_of(release))
    host.install(Desk(tmp_path / "desk").bundle(), options=RunOptions(str(host.etc / "hook"), no_gate=True))
    assert all((host.etc / name).read_text() == deploy.text(f"openvpn/{name}") for name in SCRIPTS)


async def test_without_a_gate_old_scripts_admit_nobody_either():
    site = OpenVpnGateways(UDP, size=1)
    site.gated = ()
    site.scripts = site.directory / "scripts"
    write_scripts(site.scripts, scripts_of(LAST_UNCHECKED))
    async with site:
        await wait_for_warning(site, "vpn-1", "hook is from before 0.11.0")
        await assert_refused(site, "alice", 1)
        assert (await site.show_status()).returncode != 0


@pytest.mark.parametrize("folder", ["scripts", "elsewhere"])
async def test_an_old_connect_script_closes_its_gateway_until_it_is_replaced(folder):
    site = OpenVpnGateways(UDP, size=1)
    site.scripts = shutil.copytree(openvpn_rig.SCRIPTS, site.directory / "scripts")
    script = site.directory / folder / "client-connect"
    write_scripts(script.parent, {script.name: deploy.path("openvpn/client-connect").read_bytes()})
    site.server = site.server.replace("/etc/raftstore/client-connect", str(script))
    async with site:

        async def trouble():
            return (await site.status("vpn-1"))["trouble"] or ""

        async def is_closed():
            return f"{script} is from before 0.11.0" in await trouble()

        async def is_open():
            return not await trouble()

        write_scripts(script.parent, {script.name: scripts_of(LAST_UNCHECKED)[script.name]})
        await until(is_closed, "vpn-1 gives up")
        write_scripts(script.parent, {script.name: deploy.path("openvpn/client-connect").read_bytes()})
        await until(is_open, "vpn-1 serves again")
        await wait_without_warnings(site)
        await site.log_in()
