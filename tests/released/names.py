"""The surface that is visible without a running cluster: Python names, commands, keys, routes and the wheel."""

import functools
import re
import tomllib

from tests.released.changelog import names_of
from tests.released.cluster import Cluster
from tests.released.facts import DEMANDS, completed

# The reference prints all of these modules. Of any other, a name is public only if a document shows it.
PUBLIC_MODULES = ("raftstore", "raftstore.client", "raftstore.manage")
LOGGER_TABLE = re.compile(r"^\| logger \|.*\n(?:\|.*\n)+", re.MULTILINE)  # in docs/reference/reasons.md
EXCLUDED_MEMBERS = re.compile(r":exclude-members:(.*)")


@functools.cache
def python_facts(tree, released):
    """Return facts about the Python names that the user documents of a release name, as far as the tree has them."""
    text = _documents(released)
    names = {*PUBLIC_MODULES, *re.findall(r"(?<![\w/.-])(?:raftstore|jepsen_like)(?:\.\w+)+", text)}
    for module, imported in re.findall(r"from (raftstore(?:\.\w+)+) import ([\w, ]+)", text):
        names |= {f"{module}.{name}" for name in re.findall(r"\w+", imported)}
    return completed(tree.ask("python_names.py", sorted(names), cwd=tree.path))


def is_documented(fact, released):
    """Return whether the user documents of the release show this. Most of the reference is generated, and complete."""
    match fact:
        case ("unprinted", *_):
            return False
        case ("python", dotted, part, *_) if _is_left_out(dotted, part, released):
            return False
        case ("python", dotted, *_):
            module, _, name = dotted.rpartition(".")
            return module in PUBLIC_MODULES or name in _documented_words(released)
        case ("command", "jepsen_like", *_):
            return set(" ".join(names_of(fact)).split()) <= _documented_words(released)
    return True


def _is_left_out(dotted, part, released):
    """Return whether the reference omits this argument of a class, or no page shows this member."""
    if part == DEMANDS or part.startswith("argument "):
        return dotted in _classes_without_signature(released)
    is_unprinted = ("unprinted", dotted, part) in python_facts(released, released)
    return (is_unprinted or part in _excluded_members(released)) and part not in _documented_words(released)


@functools.cache
def _classes_without_signature(released):
    return set(re.findall(r"autoclass:: ([\w.]+)\(\)", _documents(released)))


@functools.cache
def _excluded_members(released):
    return {name for line in EXCLUDED_MEMBERS.findall(released.user_documents()) for name in re.findall(r"\w+", line)}


@functools.cache
def _documents(released):
    text = EXCLUDED_MEMBERS.sub("", released.user_documents())
    return LOGGER_TABLE.sub("", text)  # The name of a logger makes no module public.


@functools.cache
def _documented_words(released):
    return set(re.findall(r"[\w-]+", _documents(released)))


@functools.cache
def command_facts(tree):
    """Return the commands and flags that the help pages of the tree show."""
    return completed(tree.ask("command_names.py", _pyproject(tree)["project"]["scripts"], cwd=tree.path))


def has_command(released, words):
    """Return whether a release has a command, such as "audit archive"."""
    return ("command", "raftstore", *words.split()) in command_facts(released)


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
        | command_facts(tree)
        | config_facts(tree, released)
        | route_facts(tree)
        | wheel_facts(tree)
    )
