"""Tells which people and programs call the nodes with a certificate that is due for renewal."""

from collections.abc import Iterator
from datetime import UTC, datetime

from raftstore.manage.cluster import OPERATOR
from raftstore.manage.views import Views, answers
from raftstore.system.shell import shell_command


def about_due_callers(views: Views) -> Iterator[tuple[str, str]]:
    """Yield a sentence and a command for each such caller. The earliest expiry comes first."""
    statuses = answers(views).values()
    due = {(row["end_ms"], row["name"], row["role"]) for status in statuses for row in status.get("due_callers", ())}
    for end_ms, name, role in sorted(due):
        end = datetime.fromtimestamp(end_ms / 1_000, UTC)
        state = "is valid until" if datetime.now(UTC) < end else "expired on"
        sentence = (
            f"The certificate with which {name} calls {state} {end:%Y-%m-%d %H:%M} UTC. Run this on the machine with "
            "ca.key, and let its holder use the new files"
        )
        yield sentence, _renewal(name, role)


def _renewal(name: str, role: str) -> str:
    if name == role == OPERATOR:
        return shell_command("raftstore cert renew", OPERATOR)
    return shell_command("raftstore cert client", name, "new/", options=f"--role {role.replace('/', ' --node ')}")
