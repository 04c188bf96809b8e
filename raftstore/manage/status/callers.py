"""Tells which people and programs call the nodes with a certificate that is due for renewal."""

from collections import defaultdict
from collections.abc import Iterator
from datetime import UTC, datetime

from raftstore.manage.cluster import OPERATOR
from raftstore.manage.views import Views, answers
from raftstore.system.shell import shell_command
from raftstore.system.wording import listed


def about_due_callers(views: Views) -> Iterator[tuple[str, str]]:
    """Yield a sentence and a command for each such caller. The earliest expiry comes first.

    The sentence names the nodes, because each one warns until it has seen the next certificate itself.
    """
    called: defaultdict[tuple[int, str, str], list[str]] = defaultdict(list)
    for node_id, status in answers(views).items():
        for row in status.get("due_callers", ()):
            called[row["end_ms"], row["name"], row["role"]].append(node_id)
    for (end_ms, name, role), node_ids in sorted(called.items()):
        end = datetime.fromtimestamp(end_ms / 1_000, UTC)
        state = "is valid until" if datetime.now(UTC) < end else "expired on"
        sentence = (
            f"The certificate with which {name} last called {listed(node_ids)} {state} {end:%Y-%m-%d %H:%M} UTC. Run "
            "this on the machine with ca.key, and let its holder call there with the new files"
        )
        yield sentence, _renewal(name, role)


def _renewal(name: str, role: str) -> str:
    if name == role == OPERATOR:
        return shell_command("raftstore cert renew", OPERATOR)
    return shell_command("raftstore cert client", name, "new/", options=f"--role {role.replace('/', ' --node ')}")
