"""The files that a run checks. Steps work on a copy, so that an edit during the run cannot falsify a result."""

import os
import subprocess
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import cached_property
from pathlib import Path
from typing import Self


def git(repository: Path, *arguments: str | Path, **variables: str) -> str:
    command = ["git", "-C", repository, *arguments]
    return os.fsdecode(subprocess.check_output(command, env=os.environ | variables)).rstrip()


def is_ignored(path: str, patterns: Sequence[str]) -> bool:
    """The last pattern that matches decides. `*` also matches slashes, and a leading `!` makes an exception."""
    for pattern in reversed(patterns):
        if fnmatchcase(path, pattern.removeprefix("!")):
            return not pattern.startswith("!")
    return False


@dataclass(frozen=True)
class Source:
    """A tree in the project's git repository."""

    project: Path
    commit: str
    tree: str

    @classmethod
    def committed(cls, project: Path) -> Self:
        commit = git(project, "rev-parse", "HEAD")
        return cls(project, commit, git(project, "rev-parse", f"{commit}^{{tree}}"))

    @classmethod
    def working_tree(cls, project: Path) -> Self:
        """Include uncommitted changes and new files. The user's index stays as it is."""
        commit = git(project, "rev-parse", "HEAD")
        with tempfile.TemporaryDirectory() as folder:
            index = f"{folder}/index"
            git(project, "read-tree", commit, GIT_INDEX_FILE=index)
            git(project, "add", "--all", GIT_INDEX_FILE=index)
            return cls(project, commit, git(project, "write-tree", GIT_INDEX_FILE=index))

    def __str__(self) -> str:
        is_committed = self.tree == git(self.project, "rev-parse", f"{self.commit}^{{tree}}")
        return f"commit {self.commit}" + ("" if is_committed else ", with uncommitted changes")

    @cached_property
    def _entries(self) -> list[str]:
        return git(self.project, "ls-tree", "-r", "-z", self.tree).removesuffix("\0").split("\0")

    def listing(self, ignores: Sequence[str]) -> list[str]:
        """Return the mode, the hash and the path of each file that is not ignored."""
        return [entry for entry in self._entries if not is_ignored(entry.partition("\t")[2], ignores)]

    def copy_to(self, folder: Path) -> None:
        """Make a clone, because some tests need the history."""
        git(self.project, "init", "--quiet", folder)
        objects = git(self.project, "rev-parse", "--path-format=absolute", "--git-path", "objects")
        (folder / ".git/objects/info/alternates").write_text(f"{objects}\n")
        git(folder, "update-ref", "--no-deref", "HEAD", self.commit)
        git(folder, "read-tree", "-u", "--reset", self.tree)
