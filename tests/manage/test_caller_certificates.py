"""Real nodes warn before the certificate of a caller expires, and a caller learns that its certificate is revoked."""

import asyncio
import sys
import time
from asyncio.subprocess import PIPE
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import aiohttp
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from raftstore import Reason, Unavailable, manage
from raftstore.client import Forbidden, NoAnswer
from raftstore.node.http.metrics import status_metrics
from raftstore.testing.waiting import until
from raftstore.transport import due_callers

pytestmark = pytest.mark.slow

DAY = timedelta(days=1)
HOUR = timedelta(hours=1)


def sign_again(site, name, life, left):
    """Replace the holder's certificate with one that has this much of its life left."""
    path = site.here / f"{name}.pem"
    old = x509.load_pem_x509_certificate(path.read_bytes())
    end = datetime.now(UTC) + left
    builder = x509.CertificateBuilder(old.issuer, old.subject, old.public_key(), old.serial_number, end - life, end)
    for extension in old.extensions:
        builder = builder.add_extension(extension.value, extension.critical)
    key = serialization.load_pem_private_key((site.here / "ca.key").read_bytes(), None)
    path.write_bytes(builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM))


async def call_with(site, name, life, left):
    sign_again(site, name, life, left)
    assert await site.refusing(name) == []


def due(site):
    return [caller["name"] for caller in site.nodes["vpn-1"].status()["due_callers"]]


def let_pass(monkeypatch, span):
    monkeypatch.setattr(due_callers, "time", SimpleNamespace(time=lambda: time.time() + span.total_seconds()))


async def test_a_program_is_named_until_it_calls_with_its_next_certificate(running, caplog):
    async with running(1) as site:
        await call_with(site, "radius", 730 * DAY, 31 * DAY)
        assert (await site.type("status")).exit_code == 0

        await call_with(site, "radius", 730 * DAY, 29 * DAY)
        warned = await site.type("status")
        assert (
            warned.exit_code == 6
            and "The certificate with which radius last called vpn-1 is valid until" in warned.output
        )
        assert "raftstore cert client radius new/ --role gateway --node vpn-1" in warned.output
        assert "certificate of radius: it expires on" in caplog.text
        metrics = {metric.name: metric.samples for metric in status_metrics(site.nodes["vpn-1"].status())}
        [sample] = metrics["raftstore_caller_certificate_end_timestamp_seconds"]
        assert sample.labels == {"caller": "radius", "role": "gateway/vpn-1"}
        assert 28 < (sample.value - time.time()) / 86_400 < 30

        await call_with(site, "radius", 730 * DAY, 730 * DAY - HOUR)
        assert (await site.type("status")).exit_code == 0


async def test_the_warning_outlasts_the_certificate_but_not_its_use(running, monkeypatch):
    async with running(1) as site:
        await call_with(site, "radius", 730 * DAY, HOUR)
        let_pass(monkeypatch, DAY + HOUR)
        assert due(site) == ["radius"]
        let_pass(monkeypatch, 3 * DAY)
        assert due(site) == []


async def test_a_short_lived_certificate_is_named_only_briefly(running, monkeypatch):
    async with running(1) as site:
        await call_with(site, "alice", 10 * HOUR, 2 * HOUR)
        await call_with(site, "radius", 10 * HOUR, HOUR / 2)
        assert due(site) == ["radius"]
        let_pass(monkeypatch, 1.1 * HOUR)
        assert due(site) == []


async def test_a_person_may_use_up_a_short_lived_certificate(running):
    """Of many people who get one at each login, somebody is always near the end."""
    async with running(1) as site:
        await call_with(site, "alice", 10 * HOUR, HOUR / 2)
        assert due(site) == []
        await call_with(site, "alice", 90 * DAY, DAY)
        assert due(site) == ["alice"]


async def test_the_warning_names_the_nodes_that_have_not_seen_the_next_certificate(running):
    async with running(3) as site:
        await call_with(site, "alice", 730 * DAY, DAY)
        sign_again(site, "alice", 730 * DAY, 729 * DAY)
        async with site.client("alice", "vpn-1") as client:
            await client.status()
        assert "with which alice last called vpn-2 and vpn-3 is valid until" in (await site.type("status")).output


async def test_a_revoked_certificate_is_not_due(running):
    async with running(1) as site:
        await call_with(site, "radius", 730 * DAY, DAY)
        await manage.revoke_certificates(site.cluster, "radius")
        assert due(site) == []


async def test_a_crowd_of_due_callers_is_cut_off(running, monkeypatch):
    monkeypatch.setattr(due_callers, "DUE_CALLERS_MAX", 1)
    async with running(1) as site:
        for name in ("alice", "radius"):
            await call_with(site, name, 730 * DAY, DAY)
        assert due(site) == ["radius"]


@pytest.mark.real_clock
async def test_a_command_that_follows_the_trail_says_that_its_certificate_was_revoked(running, monkeypatch):
    async with running(1) as site:
        attached = await site.type("session", "attach", "s", "--node", "vpn-1", "--binding", "1", "udp", "127.0.0.1:9")
        assert attached.exit_code == 0
        monkeypatch.setenv("RAFTSTORE_CERT", str(site.here / "alice.pem"))
        monkeypatch.setenv("RAFTSTORE_KEY", str(site.here / "alice.key"))
        command = (sys.executable, "-m", "raftstore", "audit", "tail", "--follow", "-c", site.here / "cluster.conf")
        tail = await asyncio.create_subprocess_exec(*command, stdout=PIPE, stderr=PIPE)
        try:
            assert await tail.stdout.readline()
        finally:
            (site.root / "vpn-1" / "revoked").write_text("alice\n")
            _, said = await tail.communicate()
        assert tail.returncode == 1 and b"this certificate is revoked" in said
        assert b"stopped answering" not in said


@pytest.mark.parametrize(("method", "error"), [("drain", NoAnswer), ("get", Forbidden)])
async def test_a_call_that_a_revocation_interrupts_names_the_cause(running, monkeypatch, method, error):
    """A change may have happened by then, so it must not look refused."""
    async with running(1) as site, site.client("alice", "vpn-1") as client:
        arrived = []

        async def hang(*_args, **_more):
            arrived.append(method)
            await asyncio.sleep(2)
            raise Unavailable(Reason.NO_QUORUM)

        monkeypatch.setattr(type(site.nodes["vpn-1"]), method, hang)
        call = asyncio.ensure_future(client.drain() if method == "drain" else client.get("s"))
        await until(lambda: arrived)
        (site.root / "vpn-1" / "revoked").write_text("alice\n")
        with pytest.raises(error, match="this certificate is revoked") as raised:
            await call
        assert getattr(raised.value, "may_have_happened", False) == (method == "drain")


@asynccontextmanager
async def waiting_calls(site, monkeypatch, count):
    """Yield a client, its calls that the node has received and does not answer, and the paths that it asks for."""
    arrived = []
    paths = []
    request = aiohttp.ClientSession._request

    async def hang(*_args, **_more):
        arrived.append(None)
        await asyncio.sleep(2)
        raise Unavailable(Reason.NO_QUORUM)

    def noted_request(session, method, url, **options):
        paths.append(url.path)
        return request(session, method, url, **options)

    monkeypatch.setattr(type(site.nodes["vpn-1"]), "drain", hang)
    monkeypatch.setattr(aiohttp.ClientSession, "_request", noted_request)
    async with site.client("alice", "vpn-1") as client:
        calls = asyncio.gather(*(client.drain() for _ in range(count)), return_exceptions=True)
        await until(lambda: len(arrived) == count)
        yield client, calls, paths


async def test_closing_a_client_during_a_call_opens_no_new_connection(running, monkeypatch):
    async with running(1) as site, waiting_calls(site, monkeypatch, 1) as (client, calls, paths):
        await client.close()
        assert list(map(type, await calls)) == [NoAnswer]
        assert "/livez" not in paths


async def test_calls_that_break_together_ask_for_the_cause_once(running, monkeypatch):
    async with running(1) as site, waiting_calls(site, monkeypatch, 8) as (_client, calls, paths):
        (site.root / "vpn-1" / "revoked").write_text("alice\n")
        assert all("this certificate is revoked" in str(failure) for failure in await calls)
        assert paths.count("/livez") == 1
