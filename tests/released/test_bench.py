"""The benchmark alternates with a release (`--beside`), so its callers must keep working with each."""

import json
import shlex
import sys

import pytest
from click.testing import CliRunner

from jepsen_like.bench.command import bench_command
from tests.released.releases import ROLLING


def environment_of(tree, directory):
    """Return a fake virtual environment with this release. It records the modules that it runs."""
    python = directory / "bin" / "python"
    python.parent.mkdir(parents=True)
    release = shlex.quote(str(tree.path))
    lines = ["#!/bin/sh", "shift  # the option that would hide PYTHONPATH or the working directory"]
    lines.append(f'[ "$2" = raftstore ] || echo "$2" >> {shlex.quote(str(directory / "started"))}')
    lines.append(f'PYTHONPATH=${{PYTHONPATH:+$PYTHONPATH:}}{release} exec {shlex.quote(sys.executable)} -P "$@"')
    python.write_text("\n".join(lines))
    python.chmod(0o755)
    return str(directory)


@pytest.mark.parametrize("release", ROLLING)
def test_a_release_alternates_with_this_one(release, tree_of, tmp_path):
    other = environment_of(tree_of(release), tmp_path / "old")
    options = ["--peers", "raftstore", "--beside", other, "--concurrency", "1", "--seconds", "0.1", "--quick"]
    ended = CliRunner().invoke(bench_command, [*options, "--store", str(tmp_path)])
    assert ended.exit_code == 0, ended.output
    result = json.loads((tmp_path / "bench" / "latest" / "bench.json").read_text())
    measured = {entry["peer"] for entry in result["summary"] if entry["case"] == "transition/1/leader" and entry["ops"]}
    assert measured == {"raftstore", "raftstore (old)"}
    assert (tmp_path / "old" / "started").read_text().split() == ["jepsen_like.bench.host"] * 3
