"""`ConfigFile`: a `cluster.conf` as an editor has saved it, with its values and their line numbers."""

import json
import re
import tomllib
from collections.abc import Iterator, Mapping
from functools import cached_property
from itertools import takewhile
from pathlib import Path
from typing import Any, Self

from raftstore.config.toml_text import Statement, plain_toml
from raftstore.errors import ConfigError
from raftstore.system.file_kinds import CLUSTER_CONF, other_kind
from raftstore.system.file_owners import why_unreadable
from raftstore.system.foreign_links import open_input
from raftstore.system.saved_text import SavedText
from raftstore.system.text_files import absolute, character_name, decode, expanded, read_bytes

CONFIG_BYTES_MAX = 1 << 20  # A larger `cluster.conf` was named by mistake, and raises ConfigError.

_PLACE = re.compile(r"(.*) \(at (?:line (\d+), column (\d+)|end of document)\)")
_ADVICE = {  # by the beginnings of tomllib's messages
    "Cannot overwrite": "This is a duplicate key in its table. Keep only one.",
    "Cannot declare": "This is a duplicate table. Put all its keys under one heading.",
    "Invalid value": 'Put strings in quotes, as in takeover = "auto", and write true and false in lowercase.',
    "Expected newline": "Put strings in quotes, and write numbers without a unit or commas.",
    "Expected '='": "Write KEY = VALUE.",
}


class ConfigFile:
    """Raises ConfigError if the bytes are not TOML. `source` is the name of the file in messages."""

    def __init__(self, data: bytes, source: str) -> None:
        text = decode(data, source)
        if problem := other_kind(text, source, CLUSTER_CONF):  # No other kind is a valid cluster.conf.
            raise ConfigError(problem)
        self._source = source
        self.saved = SavedText(data)
        self._plain, self._statements = plain_toml(text, source)
        try:
            self.values: dict[str, Any] = tomllib.loads(self._plain)
        except tomllib.TOMLDecodeError as error:
            raise ConfigError(f"{source}: {self._explained(error)}") from None

    @classmethod
    def read(cls, path: str | Path) -> Self:
        """Read the file. Also raises ConfigError if it cannot be read."""
        try:
            with open_input(expanded(path)) as file:
                data = read_bytes(file, str(path), CONFIG_BYTES_MAX)
        except FileNotFoundError:
            advice = "Check the path and the working directory. Only a new cluster needs `raftstore init`."
            raise ConfigError(f"{absolute(path)}: no such file. {advice}") from None
        except OSError as error:
            problem = f"the file cannot be read: {why_unreadable(expanded(path), error)}"
            raise ConfigError(f"{path}: {problem}. Check the path and the permissions.") from None
        return cls(data, str(path))

    def line_of(self, key: str) -> int | None:
        """Return the line of a key or table by its name in messages, such as "timing" or "node vpn-1.peer"."""
        return self._lines.get(key)

    @property
    def first_heading(self) -> int | None:
        """The line on which the first table starts."""
        return next((each.first_line for each in self._statements if each.is_heading), None)

    def without_node(self, node_id: str) -> bytes | None:
        """Return the file without the node's [[node]] table, or None if it has none of that form.

        A table with comments is commented out instead, so that no comment is lost or appears to belong to the next
        table.
        """
        table = self._table_of(node_id)
        if not table:
            return None
        first, last = table[0].first_line, table[-1].last_line
        if self.has_comments_on(node_id):
            return self.saved.commented_out(first, last)
        is_blank_below = not self._plain.split("\n")[last].strip()
        return self.saved.without_lines(first, last + is_blank_below)

    def has_comments_on(self, node_id: str) -> bool:
        """Return whether there is a comment in the node's [[node]] table, or directly above or below it."""
        table = self._table_of(node_id)
        if not table:
            return False
        lines = ["", *self._plain.split("\n")]  # so that they count from 1
        first, last = table[0].first_line, table[-1].last_line
        signs_in_values = sum(statement.text.count("#") for statement in table)
        is_inside = "".join(lines[first : last + 1]).count("#") > signs_in_values
        return is_inside or any(lines[number].lstrip().startswith("#") for number in (first - 1, last + 1))

    def _table_of(self, node_id: str) -> list[Statement]:
        first = self.line_of(f"node {node_id}")
        if first is None:
            return []
        heading, *below = (each for each in self._statements if each.first_line >= first)
        return [heading, *takewhile(lambda each: not each.is_heading, below)]

    def with_node_keys(self, node_id: str, keys: Mapping[str, str | int | None]) -> bytes | None:
        """Return the file with these values in the node's [[node]] table, or None if it has none of that form.

        A key whose value is None is deleted. Raises ConfigError if a value spans several lines.
        """
        id_key = f"node {node_id}.id"
        if self.line_of(id_key) is None:
            return None
        changed = self
        for key, value in keys.items():
            written = json.dumps(value)  # TOML and JSON write strings and integers the same way.
            line = changed.line_of(f"node {node_id}.{key}")
            if line and value is None:
                data = changed.saved.without_lines(line, line)
            elif line:
                data = changed.saved.with_value(line, written)
            elif value is not None:
                data = changed.saved.with_line_after(changed._lines[id_key], f"{key} = {written}")
            else:
                continue
            changed = type(self)(data, self._source)
        nodes = [with_keys(table, keys) if table.get("id") == node_id else table for table in self.values["node"]]
        return changed.saved.data if changed.values == self.values | {"node": nodes} else None

    def with_table_values(self, table: str, values: Mapping[str, str]) -> bytes | None:
        """Return the file with new values for existing keys of a table, or None unless each key is on its own line."""
        changed = self
        for key, value in values.items():
            if (line := changed.line_of(f"{table}.{key}")) is None:
                return None
            try:
                changed = type(self)(changed.saved.with_value(line, json.dumps(value)), self._source)
            except ConfigError:
                return None
        expected = self.values | {table: with_keys(self.values[table], values)}
        return changed.saved.data if changed.values == expected else None

    @cached_property  # Only a message or a change needs them.
    def _lines(self) -> dict[str, int]:
        lines: dict[str, int] = {}
        prefixes = [""]
        place = 0
        for statement in self._statements:
            content = tomllib.loads(statement.text)
            if content == {"node": [{}]} and statement.is_heading:
                node = self.values["node"][place]
                place += 1
                names = [f"node[{place}]", f"node {node.get('id')}"]
            elif statement.is_heading:
                names = list(_dotted_names(content))[-1:]
            else:
                names = [prefix + name for prefix in prefixes for name in _dotted_names(content)]
            if statement.is_heading:
                prefixes = [f"{name}." for name in names]
            lines |= dict.fromkeys(names, statement.first_line)
        return lines

    def _explained(self, error: tomllib.TOMLDecodeError) -> str:
        found = _PLACE.fullmatch(" ".join(str(error).split()))
        if found is None or found[2] is None:
            return f"the file is not valid TOML: {error}. Is it complete?"
        problem, line, column = found[1], int(found[2]), int(found[3])
        rest = self._plain.split("\n")[line - 1][column - 1 :]
        if rest.startswith((";", "//")):
            advice = 'A comment starts with "#".'
        elif rest.startswith("```"):
            advice = "Delete this line, which is a Markdown code fence."
        elif rest and not (rest[0].isascii() and rest[0].isprintable()):
            advice = f"The character there is {character_name(rest[0])}. Retype the line."
        else:
            advice = next((text for start, text in _ADVICE.items() if problem.startswith(start)), "Correct that line.")
        return f"line {line}: this is not valid TOML: {problem} (column {column}). {advice}"


def with_keys(table: Mapping[str, Any], keys: Mapping[str, str | int | None]) -> dict[str, Any]:
    """Return a table with these values, and without the keys whose value is None."""
    return {key: value for key, value in {**table, **keys}.items() if value is not None}


def _dotted_names(table: Mapping[str, Any]) -> Iterator[str]:
    for key, value in table.items():
        yield key
        if isinstance(value, dict):
            yield from (f"{key}.{name}" for name in _dotted_names(value))
