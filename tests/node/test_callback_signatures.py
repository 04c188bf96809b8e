"""A callback that cannot take its arguments gets a warning when it is registered, and no other callback does."""

import functools
import inspect
import re
import warnings
from unittest import mock

import pytest

from raftstore import (
    BlockingNode,
    BlockingSessionHost,
    BlockingWorkerHost,
    ClusterConfig,
    InvalidArgument,
    Node,
    SessionHost,
    WorkerHost,
)
from raftstore.host.callback_checks import checked

CONFIG = ClusterConfig.from_dict({"cluster": "test", "node": [{"id": "vpn-1", "peer": "127.0.0.1:7400"}]})
CALLS = {
    "on_fenced": "session_id, epoch, reason",
    "on_assigned": "session",
    "on_release": "session",
    "on_node_gone": "node_id",
    "on_node_back": "node_id",
    "on_late_commit": "op_id, session",
    "on_table_changed": "table",
}


def takes_nothing():
    pass


def takes_two(database, handle):
    pass


async def needs_a_keyword(handle, *, database):
    pass


def with_database(function):
    @functools.wraps(function)
    def call(*arguments):
        return function("database", *arguments)

    return call


def with_declared_signature(function):
    def call(*arguments):
        return function("database", *arguments)

    call.__signature__ = inspect.signature(function)
    return call


class Server:
    def __call__(self, handle):
        pass

    def release(self, handle):
        pass

    def forgets_the_handle(self):
        pass

    @with_database
    def decorated(self, database, handle):
        pass


RIGHT = {
    "builtin": [].append,
    "builtin without a signature": max,
    "print": print,
    "class": str,
    "partial": functools.partial(takes_two, "database"),
    "partial with a keyword": functools.partial(needs_a_keyword, database=None),
    "partial of a decorated function": functools.partial(with_declared_signature(takes_two)),
    "Mock": mock.Mock(),
    "MagicMock": mock.MagicMock(),
    "AsyncMock": mock.AsyncMock(),
    "Mock with a spec": mock.Mock(spec=Server().release),
    "Mock with a function's spec": mock.Mock(spec=lambda handle: None),
    "autospec": mock.create_autospec(Server, instance=True).release,
    "bound method": Server().release,
    "callable object": Server(),
    "*args": lambda *arguments: None,
    "default": lambda handle, more=None: None,
    "decorated": with_database(takes_two),
    "decorated method": Server().decorated,
    "declared signature": with_declared_signature(takes_two),
    "cached": functools.cache(Server().release),
}
WRONG = {
    "too few": takes_nothing,
    "too many": takes_two,
    "keyword": needs_a_keyword,
    "bound method": Server().forgets_the_handle,
    "unbound method": Server.release,
    "partial": functools.partial(takes_two, "database", "handle"),
    "builtin": [].clear,
}


@pytest.mark.parametrize("callback", RIGHT.values(), ids=RIGHT)
def test_a_callback_that_takes_its_arguments_gets_no_warning(callback):
    with warnings.catch_warnings(record=True, action="always") as seen:
        assert checked(callback, "on_release", "handle") is callback
    assert not seen


@pytest.mark.parametrize("callback", RIGHT.values(), ids=RIGHT)
def test_a_blocking_node_accepts_such_a_callback_too(callback):
    with warnings.catch_warnings(record=True, action="always") as seen:
        BlockingNode(CONFIG, "vpn-1").on_assigned(callback)
    assert not seen


@pytest.mark.parametrize("callback", WRONG.values(), ids=WRONG)
def test_a_wrong_signature_is_accepted_with_a_warning(callback):
    with pytest.warns(RuntimeWarning, match=re.escape("on_release(handle)")):
        assert checked(callback, "on_release", "handle") is callback


@pytest.mark.parametrize("kind", [Node, BlockingNode])
@pytest.mark.parametrize("name", [name for name in dir(Node) if name.startswith("on_")])
def test_a_node_names_the_callback_with_its_arguments(kind, name):
    with pytest.warns(RuntimeWarning, match=re.escape(f"{name}({CALLS[name]}), but takes_nothing()")) as seen:
        getattr(kind(CONFIG, "vpn-1"), name)(takes_nothing)
    assert [warning.filename for warning in seen] == [__file__]


all_hosts = pytest.mark.parametrize(
    "create",
    [
        lambda _, **callback: SessionHost(Node(CONFIG, "vpn-1"), **callback),
        lambda _, **callback: BlockingSessionHost(BlockingNode(CONFIG, "vpn-1"), **callback),
        WorkerHost,
        lambda socket, **callback: BlockingWorkerHost(socket, **callback).stop(),
    ],
    ids=["SessionHost", "BlockingSessionHost", "WorkerHost", "BlockingWorkerHost"],
)


@all_hosts
@pytest.mark.parametrize("name", ["on_arrival", "on_release"])
def test_a_host_names_the_callback_with_its_argument(create, name, tmp_path):
    with pytest.warns(RuntimeWarning, match=re.escape(f"{name}(handle), but takes_nothing()")) as seen:
        create(tmp_path / "none.sock", release_veto=True, **{name: takes_nothing})
    assert [warning.filename for warning in seen] == [__file__]


@all_hosts
def test_a_host_with_on_release_must_choose_its_veto(create, tmp_path):
    with pytest.raises(InvalidArgument, match=r"release_veto.*pass False if .* Pass True if "):
        create(tmp_path / "none.sock", on_release=lambda _handle: None)
