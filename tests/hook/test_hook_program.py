"""Only a program that has run can confirm a release."""

import pytest

from raftstore.gateway.hook_program import HookMissingError, HookProgram
from raftstore.system import programs


@pytest.mark.parametrize("text", ["", '#!/bin/sh\n: >"$0"\n'], ids=["empty", "emptied meanwhile"])
async def test_an_empty_file_confirms_nothing(tmp_path, monkeypatch, text):
    """A hook is empty while `>` rewrites it. The node's service starts it through `nice`, which runs it as a script."""
    monkeypatch.setattr(programs, "without_reserve", lambda: ["nice"])
    path = tmp_path / "hook"
    path.write_text(text)
    path.chmod(0o755)
    with pytest.raises(HookMissingError, match="is empty"):
        await HookProgram(str(path)).call("release", {"session_id": "alice"})
