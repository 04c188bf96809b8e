"""Names the users of this machine for the audit trail. In a container a user id may have no name."""

from __future__ import annotations

import os
import pwd
import socket


def user_name(uid: int) -> str:
    """Return the name of a user, or the number if it has none."""
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)


def user_and_host() -> str:
    """Return the user and host that this process runs as."""
    return f"{user_name(os.geteuid())} on {socket.gethostname()}"
