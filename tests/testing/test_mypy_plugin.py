"""mypy finds an embedder's common mistakes, and accepts each correct program that it has accepted before."""

import re
import subprocess
import sys

import pytest

from tests.support.sources import ROOT

pytestmark = pytest.mark.real_clock

PROGRAM = """
from typing import Any

from raftstore import *


async def correct(
    host: SessionHost, session: Session, binding: Binding, counter: int | None, token: bytes | None, policy: str,
    error: Rejected, **more: Any
) -> SessionHandle:
    handle = await host.login("alice", binding=binding, policy=policy)
    handle = await host.login("alice", binding=binding, policy="terminate", replace=False)
    handle = await host.reconnect(session, binding=binding, counter=1)
    handle = await host.reconnect(session, binding=binding, token=b"t")
    handle = await host.reconnect(session, binding=binding, counter=counter)
    handle = await host.reconnect(session, binding=binding, counter=None, token=b"t")
    handle = await host.reconnect(session, binding=binding, counter=1, token=None)
    handle = await host.reconnect(session, binding=binding, counter=counter, token=token)
    print(handle.reason == "MOVED", handle.reason == "QUOTA_USED", error.reason == "SESSION_EXISTS")
    return await host.reconnect(session, binding=binding, **more)


async def wrong(
    host: WorkerHost, blocking: BlockingSessionHost, node: Node, session: Session, binding: Binding, error: Rejected,
    handle: SessionHandle
) -> None:
    await host.reconnect(session, binding=binding)  # always: No overload variant
    blocking.reconnect(session, binding=binding)  # always: No overload variant
    print(error.reason is Reason.SESION_EXISTS)  # always: has no attribute
    await host.reconnect(session, binding=binding, counter=1, token=b"t")  # plugin: not both
    blocking.reconnect(session, binding=binding, counter=1, token=b"t")  # plugin: not both
    await host.login("alice", binding=binding, policy="denny")  # plugin: must be "deny" or "terminate"
    await node.create("alice", policy="Deny")  # plugin: must be "deny" or "terminate"
    await node.get("alice", consistency="lcoal")  # plugin: must be "linearizable" or "local"
    print(error.reason == "SESION_EXISTS")  # plugin: did you mean "SESSION_EXISTS"
    print(handle.reason == "MOVDE")  # plugin: did you mean "MOVED"
    print(handle.reason != "replaced")  # plugin: did you mean "REPLACED"
"""


@pytest.mark.parametrize("kinds", ["always", "always|plugin"], ids=["plain", "with the plugin"])
def test_mypy_reports_exactly_the_mistakes(tmp_path, kinds):
    pytest.importorskip("mypy", reason="needs mypy: pip install '.[lint]'")
    (tmp_path / "program.py").write_text(PROGRAM)
    plugins = "plugins = raftstore.testing.mypy_plugin" if "plugin" in kinds else ""
    (tmp_path / "mypy.ini").write_text(f"[mypy]\nstrict = true\nfollow_imports = silent\n{plugins}\n")
    options = ["--config-file", tmp_path / "mypy.ini", "--cache-dir", tmp_path / "cache"]
    command = [sys.executable, "-m", "mypy", *options, tmp_path / "program.py"]
    output = subprocess.run(command, cwd=ROOT, capture_output=True, text=True).stdout
    reported = {int(line): text for line, text in re.findall(r"program\.py:(\d+): error: (.*)", output)}
    expected = {
        number: found[1]
        for number, line in enumerate(PROGRAM.splitlines(), 1)
        if (found := re.search(rf"# (?:{kinds}): (.*)", line))
    }
    assert reported.keys() == expected.keys(), output
    assert all(text in reported[number] for number, text in expected.items()), output
