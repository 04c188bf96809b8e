"""Each of the library's log records has the attributes `node_id` and `session_id`."""

import ast
import logging
import re
import threading

import pytest

from raftstore import Binding, BlockingSessionHost, SessionHost, blocking_local_cluster, local_cluster
from raftstore.host.callback_checks import FAILED
from raftstore.raft.replication import LOST_ENTRIES
from raftstore.service.logs import JsonFormatter
from raftstore.system.log_fields import LOGGERS, about, stop_working_for, work_for
from raftstore.testing.waiting import until
from tests.node.handles.rig import both_hosts, servers
from tests.support.sources import ROOT

log = logging.getLogger("raftstore.node")


class User:
    def __init__(self, node_id):
        self.node_id = node_id


def fields_of(caplog, words):
    return {(record.node_id, record.session_id) for record in caplog.records if words in record.getMessage()}


async def test_each_of_several_nodes_signs_its_own_records(caplog):
    caplog.set_level(logging.DEBUG, "raftstore")
    async with local_cluster(3) as nodes:
        handle = await SessionHost(nodes["vpn-2"]).login("alice", binding=Binding("t", "udp", "192.0.2.1:1"))
        nodes["vpn-2"].isolate({"vpn-1", "vpn-3"})
        await handle.wait_ended()
        nodes["vpn-2"].isolate(set())
    assert fields_of(caplog, "vpn-2 may no longer act for session alice") == {("vpn-2", "alice")}
    assert fields_of(caplog, "link to vpn-2") == {("vpn-1", None), ("vpn-3", None)}
    formatter = logging.Formatter("%(node_id)s %(session_id)s")
    signed = {formatter.format(record).split()[0] for record in caplog.records if record.name in LOGGERS}
    assert signed == set(nodes)


@both_hosts
async def test_a_failed_callback_names_the_node_of_its_handle(is_worker, caplog):
    def on_release(handle):
        raise ConnectionResetError

    async with servers(on_release=on_release, release_veto=False, is_worker=is_worker) as (first, second, _):
        await second.login()
        await first.reconnect(counter=1)
        await until(lambda: "on_release failed" in caplog.text)
        assert fields_of(caplog, "on_release failed") == {(second.node.node_id, "alice")}


async def test_a_worker_names_its_node(caplog):
    caplog.set_level(logging.INFO, "raftstore")
    async with servers(1, is_worker=True) as (server,):
        await server.login()
    assert fields_of(caplog, "this worker is stopping") == {(server.node.node_id, None)}


def test_no_node_is_guessed_if_several_share_a_thread(caplog):
    users = [User("a"), User("b")]
    for user in users:
        work_for(user)
    log.warning("%s keeps session %s for %d ms", "b", "alice", 5)
    log.warning(LOST_ENTRIES, "b", 7)  # "b" is the peer
    stop_working_for(users[1])
    log.warning("%s is a peer", "b", extra=about("bob"))
    stop_working_for(users[0])
    assert [(one.node_id, one.session_id) for one in caplog.records] == [(None, "alice"), (None, None), ("a", "bob")]
    assert '"session": "alice"' in JsonFormatter("b").format(caplog.records[0])


def test_a_helper_thread_works_for_the_only_node(caplog):
    work_for(user := User("a"))
    helper = threading.Thread(target=log.warning, args=("the disk is slow",))
    helper.start()
    helper.join()
    stop_working_for(user)
    assert fields_of(caplog, "disk") == {("a", None)}


def test_a_queued_record_is_not_given_to_the_node_that_is_left(caplog):
    users = [User("a"), User("b")]
    for user in users:
        work_for(user)
    log.warning("the disk is slow")
    stop_working_for(users[1])
    writer = threading.Thread(target=log.handle, args=(caplog.records[0],))
    writer.start()
    writer.join()
    stop_working_for(users[0])
    assert fields_of(caplog, "disk") == {(None, None)}


def test_a_failed_blocking_notice_names_its_session(caplog):
    def on_notice(handle, notice):
        raise ConnectionResetError

    with blocking_local_cluster(3) as nodes:
        host = BlockingSessionHost(nodes["vpn-2"], on_notice=on_notice, notice_ms=100)
        handle = host.login("alice", binding=Binding("t", "udp", "192.0.2.1:1"))
        nodes["vpn-2"].drain()
    assert fields_of(caplog, FAILED) == {("vpn-2", handle.session_id)}


def test_a_programs_record_factory_may_set_the_same_attributes(caplog):
    original = logging.getLogRecordFactory()

    def factory(*arguments, **options):
        record = original(*arguments, **options)
        record.session_id = "its own"
        return record

    logging.setLogRecordFactory(factory)
    try:
        log.warning("a problem", extra=about("alice"))
    finally:
        logging.setLogRecordFactory(original)
    assert caplog.records[0].session_id == "its own"


@pytest.fixture(scope="module")
def sources():
    """An installed package also has the examples, which are programs with loggers of their own."""
    paths = (path for path in (ROOT / "raftstore").rglob("*.py") if "examples" not in path.relative_to(ROOT).parts)
    return {path: text for path in paths if "log." in (text := path.read_text())}


def test_every_logger_has_the_filter(sources):
    names = {name for text in sources.values() for name in re.findall(r"log = logging.getLogger\((.*?)\)", text)}
    assert names == {f'"{name}"' for name in LOGGERS}


def test_every_call_that_has_a_session_says_so(sources):
    """The message has "session %s" where the filter looks for it, or the call passes `extra`."""
    calls = [
        ast.unparse(node)
        for text in sources.values()
        if re.search(r"\blog\.\w+\(", text)
        for node in ast.walk(ast.parse(text))
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and ast.unparse(node.func.value) == "log"
    ]
    with_session = [call for call in calls if "session_id" in call and "%s" in call]
    assert len(with_session) > 10
    assert [call for call in with_session if "session %s" not in call and "extra=" not in call] == []
