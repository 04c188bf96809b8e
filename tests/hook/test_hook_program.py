"""The program runs on every build of Python, and only a program that has run can confirm a release."""

import os
import resource
import tempfile

import pytest

from raftstore.hook import program
from raftstore.hook.program import HookMissingError, HookProgram
from raftstore.system import programs


@pytest.mark.parametrize("text", ["", '#!/bin/sh\n: >"$0"\n'], ids=["empty", "emptied meanwhile"])
async def test_an_empty_file_confirms_nothing(tmp_path, monkeypatch, text):
    """A hook is empty while `>` rewrites it. The node's service starts it through `nice`, which runs it as a script."""
    monkeypatch.setattr(programs, "without_reserve", lambda: ["nice"])
    path = tmp_path / "hook"
    path.write_text(text)
    path.chmod(0o755)
    with pytest.raises(HookMissingError, match="is empty"):
        await HookProgram(str(path), "vpn-1").call("release", {"session_id": "alice"})


@pytest.fixture
def echo(tmp_path):
    """A hook that saves its input beside itself, and lists what it has saved."""
    path = tmp_path / "hook"
    path.write_text('#!/bin/sh\nif [ "$1" = list ]; then cat "$0.input"; else cat >"$0.input"; fi\n')
    path.chmod(0o755)
    return HookProgram(str(path), "vpn-1")


async def test_a_portable_python_needs_no_temporary_directory_either(echo, tmp_path, monkeypatch):
    """Builds for old systems, such as conda's, lack `os.memfd_create`."""
    with monkeypatch.context() as patch:
        patch.delattr(os, "memfd_create", raising=False)
        patch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
        await echo.call("release", {"session_id": "alice"})
        assert await echo.query("list") == b'{"session_id":"alice"}\n'


async def test_a_sandbox_may_forbid_files_in_memory(echo, monkeypatch):
    def forbid(name):
        raise OSError("this system has no memfd")

    monkeypatch.setattr(program, "create_memory_file", forbid)
    await echo.call("release", {"session_id": "alice"})
    assert await echo.query("list") == b'{"session_id":"alice"}\n'


async def test_a_lack_of_descriptors_is_not_blamed_on_the_temporary_directory(echo, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", None)
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
    try:
        with pytest.raises(HookMissingError) as raised:
            await echo.call("reset")
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert "Too many open files" in str(raised.value)


async def test_a_copy_of_the_input_is_private(tmp_path):
    """`cp` keeps the mode, and a file in memory begins with 0777."""
    path = tmp_path / "hook"
    path.write_text('#!/bin/sh\numask 0\ncp /dev/stdin "$0.input"\n')
    path.chmod(0o755)
    await HookProgram(str(path), "vpn-1").call("release", {"session_id": "alice"})
    assert (tmp_path / "hook.input").stat().st_mode & 0o777 == 0o600
