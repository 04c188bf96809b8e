"""Settings for all tests: in how many processes and in what order they run, skips, and common fixtures.

The plugins in tests/plugins choose the quick tests, measure their cost, and give them a virtual clock.
"""

import functools
import gc
import logging
import multiprocessing.util
import os
import re
import socket
import sys
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Any

import pytest
from xdist.scheduler import LoadFileScheduling

from raftstore import IS_COMPILED, calm_collector
from raftstore.errors import RaftstoreError
from raftstore.system.log_queue import LOG_QUEUE
from tests.plugins import tiers

# Some environments forbid Python to cache bytecode. Each node that a test starts would then recompile all of raftstore,
# which takes longer than the rest of its startup.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

# Importing aiohttp loads all public CA certificates, which takes a third of a node's startup time. No test talks to a
# public server, so the tests and the nodes that they start get an empty trust store.
os.environ["SSL_CERT_FILE"] = os.environ["SSL_CERT_DIR"] = os.devnull

calm_collector()  # This makes the imports of all tests faster.

TESTS = Path(__file__).parent
# These run only if they are named. The tests against released versions take minutes, and the others need the script
# `run` in their folder.
collect_ignore = ["kubernetes", "released", "systemd"]
PROCESSES_PER_CPU = 2  # More would import more, and make nodes on the real clock miss heartbeats.
PROCESSES_MAX = 12  # More would not help, because the slowest file then determines the total time.
# These files and folders are slow, so they run first. Files that mostly wait on the real clock alternate with files
# that only compute. If all processes waited at the same time, the CPUs would be idle.
FIRST = (
    "places/test_image.py",
    "released",
    "jepsen_like/sim/test_fleet.py",
    "jepsen_like/runner/test_real.py",
    "node/handles/test_release_crowds.py",
    "node/handles/test_long_stops.py",
    "node/handles/test_last_values.py",
    "node/http/test_openapi.py",
    "jepsen_like/check/test_fixture.py",
    "jepsen_like/sim/test_faults.py",
    "jepsen_like/check/nodes/test_command.py",
    "jepsen_like/check/nodes/test_wrong.py",
    "examples/session_vpn",
    "gateway",
    "core",
    "jepsen_like/sim/test_runs.py",
    "properties",
    "wireguard",
    "jepsen_like",
    "hook",
    "node",
    "cli",
    "page",
    "examples",
    "integration",
)
# The tests in these folders never wait, and each of their files finishes quickly.
QUICK = {"codec", "config", "ownership", "raft", "routing", "storage"}
# The tests of one file run in one process, because they may share fixtures. The tests in these files are distributed
# individually.
DEALT_OUT = ("sim/test_pinned_seeds.py",)
DEPRECATIONS = ("DeprecationWarning", "PendingDeprecationWarning", "cryptography.utils.CryptographyDeprecationWarning")


def pytest_configure(config: pytest.Config) -> None:
    """Only report deprecations, because any new version of a dependency can add one. The checks in .ci fail on them."""
    if not os.environ.get("RAFTSTORE_FAIL_DEPRECATED"):
        for category in DEPRECATIONS:
            config.addinivalue_line("filterwarnings", f"default::{category}")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--fail-skipped",
        metavar="REGEX",
        type=re.compile,
        help="Fail a test that is skipped for such a reason. The reason has 'install' in it if a program is missing.",
    )


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Turn a skip into a failure if `--fail-skipped` requires it."""
    report = yield
    pattern = item.config.getoption("fail_skipped")
    if pattern and report.skipped and isinstance(report.longrepr, tuple):  # An expected failure has no such tuple.
        _, _, reason = report.longrepr
        if pattern.search(reason):
            report.outcome, report.longrepr = "failed", f"This test must run here. {reason}"
    return report


def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """Run more processes than there are cores, because many slow tests wait. If files are named, run them in this one.

    The quick tests hardly wait, so a further process would only import them all once more.
    """
    if all(Path(argument.partition("::")[0]).is_file() for argument in config.args):
        return 0
    per_cpu = 1 if tiers.leaves_out_slow(config) else PROCESSES_PER_CPU
    return min(per_cpu * len(os.sched_getaffinity(0)), PROCESSES_MAX)


class Scheduling(LoadFileScheduling):
    """Gives each process whole files, except those in `DEALT_OUT`."""

    def _split_scope(self, nodeid: str) -> str:
        file = super()._split_scope(nodeid)
        return nodeid if file.endswith(DEALT_OUT) else file


def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> Scheduling | None:
    return Scheduling(config, log) if config.getoption("dist") == "loadfile" else None


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Make each process start importing at a different folder.

    In a fresh checkout, every file must be compiled. This way the processes share that work instead of repeating it.
    """
    report = yield
    name, count = os.environ.get("PYTEST_XDIST_WORKER"), os.environ.get("PYTEST_XDIST_WORKER_COUNT")
    if name and count and isinstance(collector, pytest.Directory) and collector.path == TESTS:
        first = len(report.result) * int(name.removeprefix("gw")) // int(count)
        report.result = report.result[first:] + report.result[:first]
    return report


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Run the long files first, and skip tests that patch a compiled class."""

    @functools.cache
    def place(file: Path) -> tuple[int, bool, Path]:
        turn = next((turn for turn, name in enumerate(FIRST) if file.is_relative_to(TESTS / name)), len(FIRST))
        return turn, file.parent.name in QUICK, file

    items.sort(key=lambda item: place(item.path))
    if IS_COMPILED:
        for item in items:
            if item.get_closest_marker("plain"):
                item.add_marker(pytest.mark.skip(reason="compiled classes cannot be patched"))


def pytest_collection_finish() -> None:
    """Run the garbage collector as rarely as a node does. Otherwise it takes a tenth of the CPU time."""
    calm_collector()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item, nextitem: pytest.Item | None) -> Generator[None, object, object]:
    """Collect each test's garbage before the next test starts, and exempt what outlives a file from collections.

    So a leaked socket or coroutine is reported near the test that leaked it, and no collection is long enough to start
    an election among nodes on the real clock. Only the last collection of a file is a full one, because each full one
    walks through all that the file's earlier tests have left in caches.
    """
    result = yield
    if nextitem is None or nextitem.path != item.path:
        gc.collect()
        gc.freeze()
    else:
        gc.collect(1)
    return result


@pytest.fixture(scope="session", autouse=True)
def fast_starts() -> Iterator[None]:
    """Speed up the start of nodes in local clusters."""
    from raftstore.testing.files import SMALL_DISK  # not at the top, because aiohttp needs the settings above
    from tests.support.effort import SMALL_LOG
    from tests.support.prepared import PreparedProcess

    # The fork server keeps its socket in a temporary directory. Create that directory now, because some tests redirect
    # temporary files and delete the new location afterwards.
    multiprocessing.util.get_temp_dir()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("raftstore.testing.processes.ChildProcess", PreparedProcess)
        patch.setitem(SMALL_DISK, "wal_segment_bytes", SMALL_LOG.segment_bytes)
        yield


@pytest.fixture(autouse=True)
def steady_on_the_real_clock(request: pytest.FixtureRequest) -> Iterator[None]:
    """Give a `local_cluster` on the real clock long election timeouts, unless the test sets its own.

    With the default ones, a stall of a quarter of a second could start an election.
    """
    if not request.node.get_closest_marker("real_clock"):
        yield
        return
    from raftstore.testing.files import write_cluster  # not at the top, like those of `fast_starts`
    from tests.support.effort import with_steady_leader

    def write_steady_cluster(directory: Path, nodes: Any, **settings: Any) -> Any:
        # A single node cannot lose its majority, and would only restart more slowly.
        if len(nodes) > 1 and not isinstance(settings.get("timing"), str):
            settings["timing"] = with_steady_leader(settings.get("timing", {}))
        return write_cluster(directory, nodes, **settings)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("raftstore.local.write_cluster", write_steady_cluster)
        yield


@pytest.fixture(scope="session", autouse=True)
def without_the_machines_config(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Keep commands in this process from finding a real cluster. A command in another one must be given its file."""
    with pytest.MonkeyPatch.context() as patch:
        patch.delenv("RAFTSTORE_CONFIG", raising=False)
        for module in ("raftstore.cli.paths", "raftstore.manage.installed_node"):
            patch.setattr(f"{module}.SYSTEM_CONFIG", tmp_path_factory.getbasetemp() / "etc" / "cluster.conf")
        yield


@pytest.fixture(autouse=True)
def restored_logging() -> Iterator[None]:
    """Restore the logging setup after each test, because some tests run the command line, which changes it."""
    root = logging.getLogger()
    handlers, level = root.handlers[:], root.level
    yield
    if root.handlers != handlers or root.level != level:
        root.handlers[:] = handlers
        root.setLevel(level)


@pytest.fixture(scope="session", autouse=True)
def flushed_caplog() -> Iterator[None]:
    """Make `caplog` wait for the records that nodes have queued, so that a test can check them right after a call."""
    handler_of = vars(pytest.LogCaptureFixture)["handler"].fget

    def flushed(caplog: pytest.LogCaptureFixture) -> Any:
        LOG_QUEUE.flush()
        return handler_of(caplog)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(pytest.LogCaptureFixture, "handler", property(flushed))
        yield


@pytest.fixture
def no_node_answers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the `cert` commands on this machine. They ask all nodes of cluster.conf for the cluster map."""

    async def refuse(*_: Any, **__: Any) -> None:
        raise RaftstoreError("this test has no nodes")

    monkeypatch.setattr("raftstore.client.Client.cluster_map", refuse)


@pytest.fixture
def addresses(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The addresses of the host gateway.example. While the list is empty, the name server does not respond."""
    lookup = socket.getaddrinfo
    known: list[str] = []

    def resolve(host: str, *rest: Any, **more: Any) -> Any:
        if host == "gateway.example":
            if not known:
                raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
            host = known[0]
        return lookup(host, *rest, **more)

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    return known


@pytest.fixture
def bare_host() -> Iterator[Any]:
    """A `Namespace` whose network has nothing but loopback."""
    from jepsen_like.cluster.namespaces import why_no_namespaces  # not at the top, like those of `fast_starts`
    from raftstore.testing.namespace import Namespace

    if why := why_no_namespaces():
        pytest.skip(why)
    made = Namespace()
    made.run("ip", "link", "set", "lo", "up")
    yield made
    made.kill()


@pytest.fixture
def without_tls(monkeypatch: pytest.MonkeyPatch) -> None:
    """Run the nodes of `local_cluster` without TLS, for tests that do not inspect the connections.

    TLS would take a quarter of the CPU time of these tests. Nodes of `LocalProcesses` still use it.
    """
    from raftstore.local import LocalNode  # not at the top, because aiohttp needs the settings above

    monkeypatch.setattr("raftstore.local.LocalNode", functools.partial(LocalNode, insecure=True))


@pytest.fixture
def forgetful_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the cluster forget ended sessions of a gateway without a gate, as a restore does."""
    monkeypatch.setattr("raftstore.ownership.sweep.is_held", lambda machine, record: False)
