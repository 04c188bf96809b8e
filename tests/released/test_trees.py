"""The other tests of this folder really run released code, and they fail if they cannot."""

import subprocess
from pathlib import Path

import pytest

from tests.released.releases import RELEASES
from tests.released.trees import ROOT, HistoryMissingError, Tree, plant, unpack


def git(*arguments):
    return subprocess.run(["git", "-C", ROOT, *arguments], capture_output=True, text=True, check=True).stdout.split()


@pytest.mark.parametrize("release", RELEASES)
def test_a_process_imports_the_files_of_the_released_commit(release, tree_of):
    """It does so even in the root of this checkout, where Python would find the current package first."""
    released = tree_of(release)
    files = released.ask("loaded_files.py", cwd=ROOT)
    assert len(files) > 50
    in_commit = [f"{release.commit}:{Path(file).relative_to(released.path)}" for file in files]
    assert git("hash-object", "--no-filters", *files) == git("rev-parse", *in_commit)


def test_a_process_never_falls_back_to_the_installed_package(tmp_path):
    ended = Tree("an empty directory", tmp_path).raftstore("--version", cwd=ROOT)
    assert ended.returncode == 1
    assert f"and not from {tmp_path}" in ended.stderr


def test_a_checkout_without_the_history_fails(tmp_path):
    git("init", "--quiet", tmp_path)
    with pytest.raises(HistoryMissingError, match="git fetch --unshallow"):
        unpack(RELEASES[0].commit, tmp_path, repository=tmp_path)


def test_a_break_that_cannot_be_planted_fails(tmp_path):
    with pytest.raises(LookupError, match="no longer has the text"):
        plant({"a text that no source has": ""}, tmp_path)
