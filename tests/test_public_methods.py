"""`Node`, `BlockingNode`, `Client` and the HTTP API have the same methods with the same arguments.

Learning one of them is enough to use all. Each intended difference is listed here with its reason.
"""

import inspect
from typing import Any

from raftstore import BlockingNode, Node
from raftstore.client import Client
from raftstore.node.http.sessions import OPS
from tests.support.fake_node import FakeNode

NOT_FOR_THREADS = {"not_running": "makes the error that BlockingNode itself raises"}
NOT_FOR_CLIENTS = {
    "start": "a client does not run the node",
    "stop": "a client does not run the node",
    "asked_by": "the certificate or the user of the socket says it",
    "wait_ready": "GET /readyz is polled",
    "wait_failed": "GET /livez is polled",
    "ready": "GET /readyz is for supervisors",
    "alive": "GET /livez is for supervisors",
    "settled": "GET /settledz is for supervisors",
    "successors": "`status` shows which nodes are live, and the table how gateways are",
    "audit_end": "`status` says it as event_seq",
    "not_running": "makes an error of the node itself",
    "table": '`read_table` with consistency="local" reads the same copy',
    "on_table_changed": "a client can read the audit events",
    "on_fenced": "a client acts for no session, so nobody has to stop it",
    "on_assigned": "a client acts for no session",
    "on_late_commit": "a client acts for no session",
    "on_release": "a client acts for no session",
    "on_node_gone": "`status` shows which nodes are live",
    "on_node_back": "`status` shows which nodes are live",
}
ONLY_FOR_CLIENTS = {
    "close": "closes the client's connections",
    "audit_files": "at the node they are files of its own machine",
    "audit_archived": "at the node it is a record among the files of its own machine",
    "audit_piece": "at the node it is part of a file of its own machine",
    "audit_head": "at the node `raftstore audit head` signs it with the node's key",
    "op": "any of the transitions, with the preferred owner in its answer",
    "look": "`get`, with the preferred owner in its answer",
    "list_placed": "`list_sessions`, with the preferred owner in its answer",
}
OTHER_ARGUMENTS = {
    "events": "a client may end at the present, with follow=False",
    "cluster_map": "a client may wait for the newest map, which the node's plain function cannot",
}
ALSO_BY_POSITION = {"get", "list_sessions"}  # Released programs call these client methods this way.


def methods(door: type) -> dict[str, Any]:
    return {name: found for name, found in inspect.getmembers(door, callable) if not name.startswith("_")}


def arguments(method: Any) -> list[tuple[str, Any, Any]]:
    """The name, kind and default of each argument."""
    return [(p.name, p.kind, p.default) for p in inspect.signature(method).parameters.values()]


def test_threads_have_every_method_of_a_node() -> None:
    """The arguments are the same too, so that code can move from one class to the other."""
    node, blocking = methods(Node), methods(BlockingNode)
    assert node.keys() - blocking.keys() == NOT_FOR_THREADS.keys() and not blocking.keys() - node.keys()
    for name, method in blocking.items():
        assert arguments(method) == arguments(node[name]), name


def test_clients_have_the_methods_of_a_node() -> None:
    """This covers all methods that make sense for a remote caller."""
    node, client = methods(Node), methods(Client)
    assert node.keys() - client.keys() == NOT_FOR_CLIENTS.keys()
    assert client.keys() - node.keys() == ONLY_FOR_CLIENTS.keys()
    for name in node.keys() & client.keys() - OTHER_ARGUMENTS.keys() - ALSO_BY_POSITION:
        assert arguments(client[name]) == arguments(node[name]), name
    for name in ALSO_BY_POSITION:
        ours, theirs = ([(word, default) for word, _, default in arguments(door[name])] for door in (client, node))
        assert ours == theirs, name


def test_the_api_takes_the_arguments_of_the_methods() -> None:
    """A field of the request is required if and only if the argument has no default."""
    node = methods(Node)
    for op, route in OPS.items():
        expected = {name: default is inspect.Parameter.empty for name, _, default in arguments(node[op])[2:]}
        assert {name: field.required for name, field in route.takes.items()} == expected, op


def test_the_fake_node_of_the_api_tests_matches_a_real_one() -> None:
    """Its methods have the same arguments as those of a real node."""
    node, fake = methods(Node), methods(FakeNode)
    assert fake.keys() - node.keys() == {"add_event"}
    for name in fake.keys() & node.keys():
        assert arguments(fake[name]) == arguments(node[name]), name
