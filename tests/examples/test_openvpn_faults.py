"""A real OpenVPN has a full directory, forgets a name, or loses a login. No client is served without its session."""

import shutil
import socket

import pytest

from jepsen_like.tunnel.waiting import until
from raftstore.system.programs import run
from tests.examples.openvpn_rig import ONCE, UDP, OpenVpnGateways, either_user, is_served

pytestmark = pytest.mark.real_clock

# Opcode 9 is a data packet.
DROP_CONTROL_PACKETS = """table ip lossy {
  chain out { type filter hook output priority filter; udp dport 1194 @th,64,5 != 9 drop; }
}"""


class SmallTmp(OpenVpnGateways):
    """The node and OpenVPN share a `tmp-dir` that has room for a few files."""

    def start(self, *node_ids):
        self.tmp = self.directory / "vpn-1.tmp"
        self.hosts["vpn-1"].run("mount", "-t", "tmpfs", "-o", "size=64k", "tmpfs", str(self.tmp))
        super().start(*node_ids)


async def test_a_gateway_with_a_full_tmp_dir_admits_nobody_and_says_so():
    async def says_so():
        status = await site.show_status()
        return status.returncode == 6 and f"tmp-dir {site.tmp} is full" in " ".join(status.stdout.split())

    async with SmallTmp(UDP, size=1) as site:
        host, device = site.hosts["vpn-1"], site.new_device()
        host.run("fallocate", "-l", "64k", f"{site.tmp}/filler")
        site.start_client(device)
        await until(lambda: "Make room in OpenVPN's tmp-dir" in site.server_log("vpn-1"), "the client is refused")
        await until(says_so, "the status names the directory")
        assert "primary virtual IP" not in site.server_log("vpn-1")
        host.run("rm", f"{site.tmp}/filler")
        await until(lambda: is_served(device), "the client is served")


@pytest.mark.parametrize("more", ["", "proto udp6"], ids=["ipv4", "dual-stack"])
async def test_a_client_whose_renegotiation_has_failed_is_stopped_before_another_gateway_serves_it(more):
    site = OpenVpnGateways(UDP, more=f"reneg-sec 8\nhand-window 4\n{more}")
    site.scripts = shutil.copytree(site.scripts, site.directory / "scripts")
    hook = site.scripts / "hook"
    hook.write_text(hook.read_text().replace("words: check list", "words: check"))  # The binding must be enough.
    async with site:

        def is_unnamed():
            return "CLIENT_LIST\tUNDEF" in run("nc", "-N", "-U", f"{site.directory}/vpn-1.openvpn", text="status 3\n")

        laptop, phone = await site.log_in(at=1), site.new_device()
        laptop.run("nft", "-f", "-", text=DROP_CONTROL_PACKETS)
        await until(is_unnamed, "the renegotiation has failed")
        assert await is_served(laptop)
        site.start_client(phone, at=[2])
        await until(lambda: is_served(phone), "vpn-2 serves the second device")
        assert not await is_served(laptop)


@either_user
async def test_of_two_logins_that_wait_for_the_hook_only_the_pending_one_attaches(gateways):
    async with gateways(UDP, size=1, timing={"lease_ttl_ms": 30_000}) as site:
        await site.freeze_between_calls("vpn-1")  # Its lease keeps the gate open meanwhile.
        for note in site.directory.glob("vpn-1.openvpn@*.*"):
            note.unlink()
        devices = {name: site.new_device() for name in ("ended", "pending")}
        for name, device in devices.items():
            site.start_client(device, name, more=ONCE)
        await until(lambda: site.server_log("vpn-1").count("Peer Connection Initiated") == 2, "both are logging in")
        devices["ended"].processes[-1].kill()
        run("nc", "-N", "-U", f"{site.directory}/vpn-1.openvpn", text="kill ended\n")
        site.thaw("vpn-1")
        await until(lambda: is_served(devices["pending"]), "the pending login is admitted")
        await until(lambda: "its login ended" in site.server_log("vpn-1"), "the other script has given up")
        assert (await site.status("vpn-1"))["sessions_total"] == 1


async def test_openvpn_survives_the_kill_of_a_client_whose_packets_are_queued():
    """Without `fast-io`, OpenVPN 2.6 exits if it kills a client between reading its packet and writing that.

    An earlier management connection makes OpenVPN take the command at that moment.
    """
    async with OpenVpnGateways(UDP, size=1) as site:
        server, device = site.hosts["vpn-1"].processes[-1], await site.log_in()
        server.pause()
        device.run("sh", "-c", f"ping -c 40 -l 40 -w 1 {UDP.address} || true")
        with socket.socket(socket.AF_UNIX) as earlier, socket.socket(socket.AF_UNIX) as killer:
            for caller, command in ((earlier, b"pid\n"), (killer, b"kill alice\n")):
                caller.connect(f"{site.directory}/vpn-1.openvpn")
                caller.sendall(command)
                caller.shutdown(socket.SHUT_WR)
            server.resume()
            await until(lambda: "client-instance exiting" in site.server_log("vpn-1"), "the client is killed")
        await site.log_in("bob")
