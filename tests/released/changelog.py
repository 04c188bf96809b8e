"""Decides whether the changelog announces a loss.

It does if a table of its newest section has a row that names the loss in its first cell, and a step in its last.
A name counts only if it fills a pair of backticks. A part, such as a flag or a key, also needs the name of its whole:

    what is gone or changed              the first cell has
    a Python name                        `raftstore.routing.Mapping`
    a member, or an argument             `mapping` and `Node`
    a command                            `raftstore mapping`
    a flag, or a key of its output       `--limit` and `session list`
    a nested key                         `mapping`, `nodes` and `status`
    a route                              `GET /v1/mapping`
    a field, or a key of its answer      `mapping` and `/v1/status`
    a choice or an exit status           `json`, `--map` and `route`
"""

import re

from tests.released.facts import DEMANDS

HEADINGS = ("Upgrade steps", "Removed")
TABLE_BODY = re.compile(r"^\|[-|: ]+\|\n((?:\|.*\n?)+)", re.MULTILINE)
# These words of a fact end with a name or a value that a program has used.
NAMING = re.compile(r'(?:argument|takes|may be|can come from|exits with|has the status|has the reason) "?([^ "]*)"?')


def announced(changelog):
    """Return the set of names in each row of the newest section that has a step."""
    newest = changelog.split("\n## ")[1]
    parts = [part for part in newest.split("\n### ")[1:] if part.startswith(HEADINGS)]
    rows = [
        row.strip("| ").split("|") for part in parts for body in TABLE_BODY.findall(part) for row in body.splitlines()
    ]
    return [_names_in(first) for first, *others in rows if others and re.search(r"\w", others[-1])]


def _names_in(cell):
    return {name.removesuffix("()") for name in re.findall(r"`([^`]+)`", cell)}


def names_of(loss):
    """Return the names that one row must have for this fact."""
    heading, whole, *parts = loss
    if heading == "command":
        words = [part for part in parts if re.fullmatch(r"\w[\w-]*", part) and part != DEMANDS]
        whole, parts = " ".join([whole, *words]), [part for part in parts if part not in words]
    named = {found[1] if (found := NAMING.fullmatch(part)) else part for part in parts}
    named = {name for name in named if " " not in name and name != DEMANDS}  # The others are qualities.
    return {_short_name(heading, whole), *named} if named else {_full_name(whole)}


def _full_name(whole):
    return whole.removeprefix("sticky: ").replace("HEAD /", "GET /")


def _short_name(heading, whole):
    whole = whole.removeprefix("sticky: ")
    match heading, whole.split():
        case "python", _:
            return whole.rpartition(".")[2]
        case "command" | "output", ["raftstore", _, *_]:
            return whole.removeprefix("raftstore ")
        case "route" | "answer", ["GET" | "HEAD" | "POST", path]:
            return path
        case "answer", [operation, *_]:
            return operation
    return whole


def unannounced(losses, changelog):
    """Return those of the losses that the changelog does not announce."""
    rows = announced(changelog)
    return {loss for loss in losses if not any(names_of(loss) <= row for row in rows)}
