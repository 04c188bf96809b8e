"""The surface that is visible without a running cluster: Python names, commands, keys, routes and the wheel."""

import functools
import re
import tomllib

from tests.released.cluster import Cluster
from tests.released.facts import completed
from tests.released.releases import LOGGERS_ARE_MODULES

PUBLIC_MODULES = ("raftstore", "raftstore.client")  # Other names are public if the documents of a release name them.
LOGGER_TABLE = re.compile(r"^\| logger \|.*\n(?:\|.*\n)+", re.MULTILINE)  # in docs/reference/reasons.md


def python_facts(tree, released):
    """Return which of a release's public Python names the tree has."""
    if tree == released:
        return _documented_python_facts(released)
    members, positions = {}, {}
    for _, dotted, *parts in _documented_python_facts(released):
        members.setdefault(dotted, []).extend(parts[:1])
        if argument := re.fullmatch(r"argument (\w+) is at position (\d+)", " ".join(parts)):
            positions.setdefault(dotted, {})[int(argument[2])] = argument[1]
    wanted = {
        dotted: {"members": names, "order": [name for _, name in sorted(positions.get(dotted, {}).items())]}
        for dotted, names in members.items()
    }
    return completed(tree.ask("python_names.py", wanted, cwd=tree.path))


@functools.cache
def _documented_python_facts(released):
    text = released.documents()
    if released.name not in LOGGERS_ARE_MODULES:
        text = LOGGER_TABLE.sub("", text)
    names = {*PUBLIC_MODULES, *re.findall(r"(?<![\w/.-])raftstore(?:\.\w+)+", text)}
    for module, imported in re.findall(r"from (raftstore(?:\.\w+)+) import ([\w, ]+)", text):
        names |= {f"{module}.{name}" for name in re.findall(r"\w+", imported)}
    return completed(released.ask("python_names.py", {name: {} for name in names}, cwd=released.path))


@functools.cache
def command_facts(tree, released):
    """Return the commands and flags of the tree, including the hidden ones that a release had."""
    wanted = [] if tree == released else [words for _, *words in command_facts(released, released)]
    question = {"scripts": _pyproject(tree)["project"]["scripts"], "wanted": wanted}
    return completed(tree.ask("command_names.py", question, cwd=tree.path))


def has_command(released, words):
    """Return whether a release has a command, such as "audit archive"."""
    return ("command", "raftstore", *words.split()) in command_facts(released, released)


def config_facts(tree, released):
    """Return which of the values in a release's cluster.conf.example the tree accepts, and their defaults."""
    return completed(tree.ask("config_keys.py", list(_example_settings(released)), cwd=tree.path))


def _example_settings(released):
    """Yield table, key and value for each setting, and for the choices and bounds that its comment names.

    A wrong guess is harmless, because a value that the release itself refuses yields no fact.
    """
    table, key = "", None
    for line in (released.path / "cluster.conf.example").read_text().splitlines():
        continues_comment = re.match(r"#?\s{8,}#", line)
        if heading := re.fullmatch(r"(?:# )?\[+(\w+)\]+", line):
            table, key = heading[1], None
        elif setting := re.match(r'(?:# )?(\w+) = ("[^"]*"|\d+|\[.*?\])', line):
            key = setting[1]
            yield table, key, tomllib.loads(f"value = {setting[2]}")["value"]
        elif not continues_comment:
            key = None
        if key is not None:
            for choice in re.findall(r'"([^"]*)"', line):
                yield table, key, re.sub(r"\b10(\.\d+){3}", "127.0.0.1", choice)  # Some need a loopback address.
            for bounds in re.findall(r"(\d+) to (\d+)", line):
                yield from ((table, key, int(bound)) for bound in bounds)


@functools.cache
def route_facts(tree):
    with Cluster(tree, "--nodes", 1) as cluster:
        return completed(tree.ask("route_names.py", cwd=cluster.directory))


def wheel_facts(tree):
    """Return which packages `pip install` installs, and which extras it knows."""
    content = _pyproject(tree)
    packages = content["tool"]["hatch"]["build"]["targets"]["wheel"]["packages"]
    extras = content["project"]["optional-dependencies"]
    return {("package", name) for name in packages} | {("extra", name) for name in extras}


def _pyproject(tree):
    return tomllib.loads((tree.path / "pyproject.toml").read_text())


def name_facts(tree, released):
    """Return all facts of this file about the tree. The release determines what to look for."""
    return (
        python_facts(tree, released)
        | command_facts(tree, released)
        | config_facts(tree, released)
        | route_facts(tree)
        | wheel_facts(tree)
    )
