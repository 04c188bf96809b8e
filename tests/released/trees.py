"""Source trees of raftstore, and Python processes that run the code of one of them.

A tree is a released commit from the git history, this checkout, or a copy of this checkout with a planted break. All
run with the interpreter and the dependencies of the tests, so nothing is installed.
"""

import json
import os
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[2]
PROGRAMS = Path(__file__).parent / "programs"
PROGRAM_WAIT_S = 240
# A break for `plant`: the result of a released operation changes by one millisecond.
LONGER_RENEWAL = {"expires_at_ms=step.now_ms + ": "expires_at_ms=1 + step.now_ms + "}


class HistoryMissingError(Exception):
    """The checkout lacks a released commit. That is a failure, because a skipped guard would guard nothing."""


@dataclass(frozen=True)
class Tree:
    name: str
    path: Path

    def command(self, program, *arguments):
        """Return the command that runs `raftstore`, or a file of programs/, with the code of this tree."""
        return [sys.executable, "-P", str(PROGRAMS / "launch.py"), str(self.path), program, *map(str, arguments)]

    def raftstore(self, *arguments, cwd):
        """Run the command line, and return the completed process."""
        return self._run(self.command("raftstore", *arguments), cwd, "")

    def ask(self, program, question=None, *, cwd):
        """Run a file of programs/ that reads JSON and prints JSON, and return its answer."""
        ended = self._run(self.command(program), cwd, json.dumps(question))
        assert ended.returncode == 0, f"{program} fails with {self.name}:\n{ended.stderr}"
        return json.loads(ended.stdout)

    def user_documents(self):
        """Return the text of the README, the manual without its internals, and the examples that the manual prints."""
        pages = [page for page in self.path.glob("docs/**/*.md") if page.parent.name != "internals"]
        examples = [*self.path.glob("examples/*.py"), *self.path.glob("examples/recipes/*.py")]
        return "\n".join(file.read_text() for file in [self.path / "README.md", *pages, *examples])

    def _run(self, command, cwd, text):
        return subprocess.run(
            command, cwd=cwd, env=environment(), input=text, capture_output=True, text=True, timeout=PROGRAM_WAIT_S
        )


PRESENT = Tree("this checkout", ROOT)


def environment():
    """Return the environment without the variables that would point a command at the developer's own cluster."""
    return {name: value for name, value in os.environ.items() if not name.startswith("RAFTSTORE_")}


def unpack(commit, directory, repository=ROOT):
    """Put the files of a commit into the directory, and return them as a tree."""
    archive = subprocess.run(["git", "-C", repository, "archive", commit], capture_output=True)
    if archive.returncode != 0:
        raise HistoryMissingError(
            f"The released commit {commit} is not in the git history of {repository}. Use a full clone, or type "
            f"`git fetch --unshallow`. git says: {archive.stderr.decode().strip()}"
        )
    subprocess.run(["tar", "-x", "-C", directory], input=archive.stdout, check=True)
    return Tree(commit, directory)


def plant(replacements, directory):
    """Copy this checkout into the directory, replace these texts everywhere in `raftstore`, and return the tree."""
    for package in ("raftstore", "jepsen_like"):
        shutil.copytree(ROOT / package, directory / package, ignore=shutil.ignore_patterns("__pycache__"))
    shutil.copy(ROOT / "pyproject.toml", directory)
    sources = list((directory / "raftstore").rglob("*.py"))
    for old, new in replacements.items():
        files = [file for file in sources if old in file.read_text()]
        if not files:
            raise LookupError(f"The source no longer has the text {old!r}. Plant the break at another one.")
        for file in files:
            file.write_text(file.read_text().replace(old, new))
    return Tree("the copy with a planted break", directory)
