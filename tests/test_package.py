"""The wheel alone contains every file that raftstore needs or mentions."""

from __future__ import annotations

import ast
import os
import re
import stat
import subprocess
import sys
import zipfile
from importlib.util import find_spec
from pathlib import Path

import pytest
from click.testing import CliRunner

from raftstore import deploy
from raftstore.cli.main import main

ROOT = Path(__file__).parents[1]
SOURCES = sorted(
    path.relative_to(ROOT)
    for package in ("raftstore", "jepsen_like")
    for path in (ROOT / package).rglob("*")
    if path.is_file() and path.suffix != ".so" and "__pycache__" not in path.parts
)
# Released documents tell people to copy these paths from a checkout.
LINKS = {
    "cluster.conf.example": "cluster.conf.example",
    "examples/announce-route": "announce-route",
    **{f"deploy/{name}": name for name in (deploy.UNIT, "alerts.yml", "conntrackd.conf", "conntrackd-override.conf")},
    **{f"examples/{name}": name for name in deploy.FILES if name.startswith("openvpn/")},
}
ONLY_IN_A_CHECKOUT = re.compile(
    r"(?<![\w/.-])(?:docs|deploy|examples|tests)/[\w@./-]*"
    r"|\b[\w-]+\.md\b"
    r"|(?<!raftstore example )\bcluster\.conf\.example"
)


def is_command(node):
    """Click shows the docstring of such a function as its help."""
    return any(re.search(r"\b(command|group)\(", ast.unparse(one)) for one in getattr(node, "decorator_list", ()))


def shown_strings(source):
    """Return the strings of a Python file that a user may see. Comments and docstrings are for developers."""
    nodes = list(ast.walk(ast.parse(source)))
    helps = {node.body[0] for node in nodes if is_command(node)}
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr) and node not in helps}
    constants = (node for node in nodes if isinstance(node, ast.Constant) and node not in docstrings)
    return [node.value for node in constants if isinstance(node.value, str)]


@pytest.fixture(scope="module")
def shown():
    """Each text that a user may see, with its file. Pages and files to copy count as a whole."""
    texts = []
    for path in SOURCES:
        source = (ROOT / path).read_text()
        if path.suffix == ".py":
            texts += [(str(path), text) for text in shown_strings(source) if text not in deploy.FILES]
        elif path.suffix != ".md":
            texts.append((str(path), source))
    return texts


def test_the_search_finds_messages_and_help_texts():
    source = '''
"""docs/module.md"""
@click.command()
def run():
    """Read deploy/help."""
    raise Error(f"{name}: see examples/message")  # docs/comment.md
'''
    found = ONLY_IN_A_CHECKOUT.findall(" ".join(shown_strings(source)))
    assert sorted(found) == ["deploy/help.", "examples/message"]


@pytest.mark.slow
def test_no_message_names_a_file_of_the_checkout(shown):
    """Name a command instead, or write: the page "TITLE" of the manual."""
    assert [(path, name) for path, text in shown for name in ONLY_IN_A_CHECKOUT.findall(text)] == []


def test_the_pages_and_examples_that_messages_name_exist(shown):
    titles = re.findall(r"^#+ (.*)", "\n".join(path.read_text() for path in ROOT.glob("docs/**/*.md")), re.MULTILINE)
    texts = "\n".join(" ".join(text.split()) for _, text in shown)
    pages = {*re.findall(r'\bpage "([^"]+)"', texts), *re.findall(r'"([^"]+)" (?:in the manual|under ")', texts)}
    examples = set(re.findall(r"`raftstore example ([^\s`]+)", texts))
    assert pages
    assert examples
    assert pages - set(titles) == set()
    assert examples - set(deploy.FILES) == set()


def test_example_lists_and_prints_every_file():
    folder = Path("raftstore/deploy")
    names = [str(path.relative_to(folder)) for path in SOURCES if path.is_relative_to(folder) and path.suffix != ".py"]
    listed = CliRunner().invoke(main, ["example"]).stdout
    assert sorted(line.split()[0] for line in listed.splitlines()) == sorted(names)
    for name in names:
        assert CliRunner().invoke(main, ["example", name]).stdout_bytes == (ROOT / folder / name).read_bytes()


@pytest.mark.parametrize("name", ["alerts", "__init__.py", "../codec.py"])
def test_example_lists_the_available_names_for_an_unknown_one(name):
    result = CliRunner().invoke(main, ["example", name])
    assert (result.exit_code, result.stdout) == (2, "")
    assert "alerts.yml" in result.stderr


def test_the_released_paths_lead_to_the_files_of_the_package():
    for link, name in LINKS.items():
        assert (ROOT / link).samefile(ROOT / "raftstore" / "deploy" / name)


def build(target, source, folder):
    """Return the one file that the build backend produces. It needs no network."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("HATCH_")}
    command = [sys.executable, "-m", "hatchling", "build", "--target", target, "--directory", str(folder / target)]
    subprocess.run(command, cwd=source, env=environment, check=True)
    [built] = (folder / target).iterdir()
    return built


@pytest.mark.slow
def test_the_wheel_from_the_source_archive_has_every_file(tmp_path):
    if find_spec("hatchling") is None:
        pytest.skip("not installed: hatchling (in the extra `test`)")
    subprocess.run(["tar", "-xf", build("sdist", ROOT, tmp_path), "-C", tmp_path], check=True)
    [unpacked] = tmp_path.glob("raftstore-*")
    for link, name in LINKS.items():
        assert (unpacked / link).read_text() == deploy.text(name)
    with zipfile.ZipFile(build("wheel", unpacked, tmp_path)) as wheel:
        assert set(map(str, SOURCES)) - set(wheel.namelist()) == set()
        mode = wheel.getinfo("raftstore/deploy/announce-route").external_attr >> 16
    assert mode & stat.S_IXUSR, "The laboratory runs this program where it is installed."
