"""A node's log. Our records name their node and session in the same fields as those of raftstore."""

import logging

from raftstore import SessionHandle

log = logging.getLogger("vpn")


def log_for(handle: SessionHandle) -> logging.LoggerAdapter[logging.Logger]:
    return logging.LoggerAdapter(log, {"session_id": handle.session_id})


def log_to_stderr(node_id: str, source: str = "%(name)s") -> None:
    """The records of other libraries have neither field, so the format has defaults."""
    line = f"%(asctime)s node=%(node_id)s session=%(session_id)s {source}: %(message)s"
    handler = logging.StreamHandler()
    handler.setFormatter(logging.Formatter(line, defaults={"node_id": node_id, "session_id": None}))
    logging.basicConfig(level=logging.INFO, handlers=[handler])
