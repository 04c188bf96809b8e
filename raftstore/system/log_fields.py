"""Gives each of our log records the attributes `node_id` and `session_id`, which are None if they do not apply.

A filter on our own loggers finds them, so code that logs nothing pays nothing, and a call rarely has to name them:

- The session is the argument that follows the word "session", as in "%s keeps session %s".
- The node is the one that the calling thread works for, unless there are several.

Where that does not tell, a call passes `extra=about(handle)`, or `extra=about(session_id)`.
"""

import logging
import re
import threading
from typing import Protocol
from weakref import WeakKeyDictionary

# `logging` runs only the filters of the logger that is called, and not those of its parents.
LOGGERS = (
    *("raftstore", "raftstore.node", "raftstore.transport", "raftstore.callbacks", "raftstore.worker"),
    *("raftstore.gateway", "raftstore.hook", "raftstore.admin", "raftstore.admin.roles", "raftstore.admin.answers"),
    *("raftstore.cli.boot", "raftstore.cli.run"),
)
# `extra` cannot set the fields themselves, because it raises if a program's record factory has set them too.
_ABOUT = "raftstore_about"
_PLACEHOLDER = re.compile(r"(\bsession )?%[.0-9]*[a-z]")


class NodeUser(Protocol):
    """A node, or a worker's connection to one."""

    @property
    def node_id(self) -> str | None: ...


_threads: WeakKeyDictionary[NodeUser, tuple[threading.Thread, ...]] = WeakKeyDictionary()


def work_for(user: NodeUser) -> None:
    """Attribute the calling thread's records to this node, until `stop_working_for`."""
    _threads[user] = (*_threads.get(user, ()), threading.current_thread())


def stop_working_for(user: NodeUser) -> None:
    """Attribute no more records to this node, because it has stopped."""
    _threads.pop(user, None)


def about(subject: object) -> dict[str, object]:
    """Return the `extra` for a record about a session, given its id, or anything with a `session_id` or a `handle`."""
    return {_ABOUT: subject}


def add_fields(record: logging.LogRecord) -> bool:
    """Set the fields that have no value yet. As a filter, it passes each record."""
    if record.thread not in (None, threading.get_ident()) and hasattr(record, "node_id"):
        return True  # It comes from the log queue, and the nodes may have changed since.
    fields = vars(record)
    arguments = record.args if isinstance(record.args, tuple) else ()
    subject = fields.pop(_ABOUT, None)
    if subject is None:
        subject = _session_in(str(record.msg), arguments)
    if (handle := getattr(subject, "handle", None)) is not None:
        subject = handle
    if fields.get("session_id") is None:
        fields["session_id"] = subject if isinstance(subject, str) else getattr(subject, "session_id", None)
    if fields.get("node_id") is None:
        handles_node = getattr(getattr(subject, "session", None), "owner", None)
        fields["node_id"] = handles_node or _node_of_this_thread()
    return True


def _session_in(message: str, arguments: tuple[object, ...]) -> object:
    pairs = zip(_PLACEHOLDER.findall(message), arguments, strict=False)
    return next((argument for word, argument in pairs if word), None)


def _node_of_this_thread() -> str | None:
    """A thread that works for no node in particular, such as one that writes files, may work for any."""
    known = list(_threads.copy().items())
    thread = threading.current_thread()
    users = [user for user, threads in known if thread in threads] or [user for user, _ in known]
    node_ids = {user.node_id for user in users}
    return node_ids.pop() if len(node_ids) == 1 else None


for _logger in map(logging.getLogger, LOGGERS):
    _logger.addFilter(add_fields)
