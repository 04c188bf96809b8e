"""examples/web_worker.py and the recipes of docs/embed/workers.md, under the real uvicorn and gunicorn."""

import asyncio
import grp
import os
import pwd
import re
import runpy
import shutil
import signal
import sys
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from pathlib import Path

import aiohttp
import pytest
from gunicorn.config import Config

from raftstore.host.dispatch import STOP_RELEASES_MAX_MS
from raftstore.local import LocalProcesses
from raftstore.testing.child import ChildProcess, python_environment
from raftstore.testing.waiting import until
from tests.support.ordinary_user import as_user
from tests.support.sources import ROOT

pytestmark = pytest.mark.real_clock

HERE = Path(__file__).parent
RECIPES = (ROOT / "docs/embed/workers.md").read_text().partition("## Under gunicorn")[2].partition("\n## ")[0]
WSGI_RECIPE, ASGI_RECIPE = re.findall(r"```python\n(.*?)```", RECIPES, re.DOTALL)
IS_ROOT = os.geteuid() == 0
USER = pwd.getpwnam("nobody") if IS_ROOT else pwd.getpwuid(os.geteuid())  # Only root can change its user.
GROUP = grp.getgrgid(USER.pw_gid).gr_name
LONG_LEASE = {"lease_ttl_ms": 10_000}  # No stall of a busy machine ends a handle.
POLL_S = 0.05

SETUPS = {  # the recipe, the application, and gunicorn's options
    "sync": (WSGI_RECIPE, "wsgi_service.py", []),
    "gthread": (WSGI_RECIPE, "wsgi_service.py", ["--worker-class=gthread", "--threads=2"]),
    "django": (WSGI_RECIPE, "django_service.py", []),
    "uvicorn": (ASGI_RECIPE, "asgi_service.py", []),
}
WORKER_CLASSES = ["sync", "gthread", "uvicorn"]
USERS = [f"user-{number}" for number in range(32)]
MAX_REQUESTS = "--max-requests=300"  # The logins and the health checks before them stay well below this.
SLOW_RELEASE_S = 0.25  # That makes 8 s for all users.
SHORT_LIMIT_S = 4


@pytest.fixture
async def cluster(monkeypatch):
    """A cluster of one node. Its directory is the working directory, and has the example."""
    cluster = LocalProcesses(1, timing=LONG_LEASE, worker_group=GROUP)
    cluster.directory.chmod(0o755)
    async with cluster:
        monkeypatch.chdir(cluster.directory)
        shutil.copy(ROOT / "examples/web_worker.py", ".")
        yield cluster


@pytest.fixture
async def web(cluster):
    """A client of the web server, which listens on a Unix socket."""
    connector = aiohttp.UnixConnector(str(cluster.directory / "web.sock"), force_close=True)
    async with aiohttp.ClientSession("http://localhost", connector=connector) as client:
        yield client


@contextmanager
def web_server(cluster, *words, release_s=0.0):
    """Run a module as the server. Root stays root, but the user that it changes to can read the code."""
    home = str(cluster.directory)  # gunicorn creates a control socket there.
    socket = str(cluster.config.node("vpn-1").worker_socket)
    environment = python_environment() | {"RAFTSTORE_SOCKET": socket, "HOME": home, "XDG_RUNTIME_DIR": home}
    environment["RELEASE_S"] = str(release_s)  # how long `on_release` takes in the services beside this file
    command = [*(as_user(0) if IS_ROOT else ()), sys.executable, "-m", *words]
    server = ChildProcess(command, log=cluster.log_path("web"), env=environment)
    try:
        yield server
    finally:
        with suppress(ProcessLookupError):
            os.killpg(server.pid, signal.SIGKILL)
        server.wait()
        sys.stderr.write(cluster.log("web"))


def gunicorn(cluster, setup, *options, release_s=0.0):
    """Run gunicorn with the recipe as the manual prints it. An option overrides the recipe's setting."""
    recipe, service, setup_options = SETUPS[setup]
    Path("gunicorn.conf.py").write_text(recipe)
    shutil.copy(HERE / service, "service.py")
    common = ["--bind=unix:web.sock", f"--user={USER.pw_name}", f"--group={GROUP}"]
    return web_server(cluster, "gunicorn", *common, *setup_options, *options, "service:app", release_s=release_s)


async def until_health_is(web, status):
    async def has_status():
        async with web.get("/") as response:
            return response.status == status

    await until(has_status, f"GET / answers {status}", poll_s=POLL_S, forgiven=(aiohttp.ClientConnectionError,))


@asynccontextmanager
async def served(web, user):
    """Yield the id of the process that serves this user, and keep the response open."""
    await until_health_is(web, 200)
    async with web.get(f"/{user}") as response:
        assert response.status == 200
        _, pid, *rest = (await response.content.readline()).decode().split()
        assert rest == ["serves", user]
        yield int(pid)


@asynccontextmanager
async def all_served(web):
    """Yield the id of the one process that serves all `USERS`, and keep the responses open."""
    async with AsyncExitStack() as responses:
        pids = {await responses.enter_async_context(served(web, user)) for user in USERS}
        assert len(pids) == 1
        yield pids.pop()


def has_exited(pid):
    return not Path(f"/proc/{pid}").exists()


async def request_until_recycled(web, pid):
    """Send requests until this worker has reached `max_requests` and exited."""

    async def is_replaced():
        async with web.get("/"):
            return has_exited(pid)

    await until(is_replaced, "gunicorn recycles the worker", forgiven=(aiohttp.ClientConnectionError,))


async def users_without_last_value(cluster):
    return [user for user in USERS if (await cluster.clients["vpn-1"].get(user)).value != b"last"]


async def test_the_example_serves_behind_a_unix_socket_and_reports_its_health(cluster, web):
    node = cluster.clients["vpn-1"]
    with web_server(cluster, "uvicorn", "web_worker:app", "--uds", "web.sock"):
        async with served(web, "alice"):
            assert (await node.get("alice")).binding.remote == "local"
        cluster.kill("vpn-1")
        await until_health_is(web, 503)
        cluster.start("vpn-1")
        await until_health_is(web, 200)


@pytest.mark.parametrize("text", ["examples/web_worker.py", "docs/operate/kubernetes.md"])
async def test_the_example_stops_although_a_stream_is_open(cluster, web, text):
    """It gets the options that this text gives it, except for its address and its processes."""
    command = re.search(r"web_worker:app(.*)", (ROOT / text).read_text().replace("\\\n", ""))[1]
    options = re.sub(r"--(host|workers) +\S+", "", re.sub(r'[",\]]', "", command)).split()
    with web_server(cluster, "uvicorn", "web_worker:app", "--uds", "web.sock", *options) as server:
        async with served(web, "alice"):
            os.kill(server.pid, signal.SIGTERM)
            await until(lambda: "Application shutdown complete" in cluster.log("web"), "it stops", poll_s=POLL_S)
    assert (await cluster.clients["vpn-1"].get("alice")).state != "ATTACHED"


@pytest.mark.parametrize("setup", SETUPS)
async def test_gunicorn_keeps_last_values_and_never_connects_as_root(cluster, web, setup):
    """It is reloaded once, and then stopped."""
    node = cluster.clients["vpn-1"]

    async def has_last_value(user):
        return (await node.get(user)).value == b"last"

    with gunicorn(cluster, setup) as server:
        for user, order in (("alice", signal.SIGHUP), ("bob", signal.SIGTERM)):
            async with served(web, user) as pid:
                assert not await has_last_value(user)
                server.send_signal(order)
                await until(lambda pid=pid: has_exited(pid), "the worker exits", poll_s=POLL_S)
            await until(lambda user=user: has_last_value(user), f"{user} has its last value", poll_s=POLL_S)
        assert await asyncio.to_thread(server.wait) == 0

    events = [event async for event in node.events(follow=False)]
    for user in ("alice", "bob"):
        login = next(event for event in events if event.get("session_id") == user)
        assert login["asked_by"] in (f"local:{USER.pw_name}", f"local:{USER.pw_uid}")


@pytest.mark.parametrize("setup", SETUPS)
async def test_a_recycled_worker_saves_every_last_value(cluster, web, setup):
    with gunicorn(cluster, setup, MAX_REQUESTS, release_s=0.02):
        async with all_served(web) as pid:
            assert await users_without_last_value(cluster) == USERS
            await request_until_recycled(web, pid)
        assert await users_without_last_value(cluster) == []


@pytest.mark.parametrize("setup", WORKER_CLASSES)
async def test_a_short_timeout_costs_a_recycled_worker_its_last_values(cluster, web, setup):
    with gunicorn(cluster, setup, MAX_REQUESTS, f"--timeout={SHORT_LIMIT_S}", release_s=SLOW_RELEASE_S):
        async with all_served(web) as pid:
            await request_until_recycled(web, pid)
        assert f"WORKER TIMEOUT (pid:{pid})" in cluster.log("web")
        assert await users_without_last_value(cluster) != []


@pytest.mark.parametrize("setup", WORKER_CLASSES)
async def test_a_short_graceful_timeout_costs_a_recycled_worker_nothing(cluster, web, setup):
    with gunicorn(cluster, setup, MAX_REQUESTS, f"--graceful-timeout={SHORT_LIMIT_S}", release_s=SLOW_RELEASE_S):
        async with all_served(web) as pid:
            await request_until_recycled(web, pid)
        assert await users_without_last_value(cluster) == []


@pytest.mark.parametrize("recipe", [WSGI_RECIPE, ASGI_RECIPE], ids=["wsgi", "asgi"])
def test_the_recipes_leave_time_for_the_longest_releases(tmp_path, recipe):
    """`timeout` counts from the last heartbeat, which an idle worker sends after each half of it."""
    file = tmp_path / "gunicorn.conf.py"
    file.write_text(recipe)
    settings = runpy.run_path(str(file))
    defaults = Config()
    releases_s = STOP_RELEASES_MAX_MS / 1000
    assert settings.get("timeout", defaults.timeout) / 2 > releases_s
    assert settings.get("graceful_timeout", defaults.graceful_timeout) > releases_s
