"""Gives each OpenVPN gateway its own files of denials, and observes refusals and warnings."""

from jepsen_like.tunnel.waiting import until
from tests.examples.openvpn_rig import ONCE, UDP

DENYING = "crl-verify {directory}/{node_id}.crl\nclient-config-dir {directory}/{node_id}.clients\n"


async def warnings_of(site, node_id):
    return " ".join((await site.status(node_id)).get("warnings", []))


async def wait_for_warning(site, node_id, text):
    async def is_shown():
        return text in await warnings_of(site, node_id)

    await until(is_shown, f"{node_id} warns that {text}")


async def wait_without_warnings(site):
    async def are_gone():
        return not any([await warnings_of(site, node_id) for node_id in site.hosts])

    await until(are_gone, "no gateway warns")


async def assert_refused(site, name, at, instance=UDP):
    device = site.new_device()
    log = site.start_client(device, name, [at], instance, ONCE)
    await until(lambda: not device.processes[-1].is_running, f"{name} is refused")
    assert "Initialization Sequence Completed" not in log.read_text()


def with_denials(site):
    for node_id in site.hosts:
        (site.directory / f"{node_id}.clients").mkdir()
        (site.directory / f"{node_id}.crl").write_text(site.revocation_list())
    return site
