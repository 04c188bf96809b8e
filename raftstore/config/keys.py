"""Checks single keys and tables of a `cluster.conf`. Each message names the file, the line and the key."""

import difflib
import os
from collections.abc import Callable, Mapping
from dataclasses import fields
from pathlib import Path
from typing import Any

from raftstore.config.file import ConfigFile
from raftstore.config.tables import REMOVED_KEYS, SHARED_CHOICES, TABLES, WireguardTable
from raftstore.config.timings import SHORTHAND
from raftstore.errors import ConfigError
from raftstore.excerpts import beginning_of
from raftstore.system.text_files import character_name, expanded

SHOWN_VALUE_CHARS_MAX = 200  # in a message

PLAIN_TOP_KEYS = ("cluster", "strategy", *SHARED_CHOICES, "worker_group", "socket_dir")
NODE_KEYS = ("id", "peer", "bind", "api", "api_bind", "public_address", "role", "weight", "data_dir", "cert", "key")
_PATH_KEYS = ("data_dir", "dir", "archive", "ca", "cert", "key")  # in whichever table


class KeyReader:
    """Checks the values of one file.

    `source` is the file's name for messages. Relative paths start at `base_dir`. `file` provides line numbers.
    With `on_unknown_key`, an unknown key or table is skipped, and the function gets a warning about it.
    """

    def __init__(
        self,
        source: str,
        base_dir: Path,
        file: ConfigFile | None = None,
        on_unknown_key: Callable[[str], None] | None = None,
    ) -> None:
        self.source = source
        self.base_dir = base_dir
        self._ignored_keys: list[str] = []
        self._file = file
        self._on_unknown_key = on_unknown_key

    def fail(self, key: str, problem: str, remedy: str) -> ConfigError:
        """Return the error for one key. `remedy` says what to do, and ends with a period or a question mark."""
        return self._error(key, f"{problem}. {remedy}")

    def _error(self, key: str, sentences: str) -> ConfigError:
        return ConfigError(self._message(key, sentences))

    def _message(self, key: str, sentences: str) -> str:
        line = self._line_of(key) or self._line_of(key.rpartition(".")[0])  # A missing key has only its table.
        place = f"{self.source}: line {line}" if line else self.source
        shown = beginning_of(key if key.isprintable() else repr(key), SHOWN_VALUE_CHARS_MAX)
        return f"{place}: {shown}: {sentences}"

    def _line_of(self, key: str) -> int | None:
        return None if self._file is None else self._file.line_of(key)

    def refuse(self, key: str, value: object, remedy: str) -> ConfigError:
        """Return the error for a key whose value is not allowed, or is missing (None)."""
        return self.fail(key, _problem_with(value), remedy)

    def known(self, where: str, data: Mapping[str, Any], keys: tuple[str, ...]) -> dict[str, Any]:
        """Check that a table has no key but `keys`, and return their entries. `where` is its name, or empty at the top.

        A misspelled key would otherwise be ignored, and its default would silently apply.
        """
        for name in data:
            if name in keys:
                continue
            key = f"{where}.{name}" if where else str(name)
            if (where, name) in REMOVED_KEYS:
                self._ignored_keys.append(self._message(key, "this key was removed, and is ignored. Delete it."))
            elif self._on_unknown_key is None:
                remedy = self._proper_place(where, name, keys) or _spelling_advice(str(name), keys)
                raise self.fail(key, "this key is unknown here", remedy)
            else:
                warning = "ignoring this unknown key. It is misspelled, misplaced, or belongs to a later release."
                self._on_unknown_key(self._message(key, warning))
        return {name: value for name, value in data.items() if name in keys}

    def _proper_place(self, where: str, name: str, keys: tuple[str, ...]) -> str | None:
        """Say where a key of another table belongs. People add keys at the end, which is in the last node's table."""
        if where and name in PLAIN_TOP_KEYS:
            if line := self._line_of(name):
                return f"It belongs at the top of the file, where line {line} already sets it. Change it there."
            first = self._file and self._file.first_heading
            return f"It belongs at the top of the file, above the first table{f' on line {first}' if first else ''}."
        if where and name in (*TABLES, "wireguard"):
            return f"Write [{name}] on its own line, and its keys below that."
        tables = (TABLES | {"wireguard": WireguardTable}) if self._line_of("wireguard") else TABLES
        home = next((table for table, kind in tables.items() if name in (f.name for f in fields(kind))), None)
        if home is not None and f"{home}.{name}" not in keys:
            line = self._line_of(home)
            return f"It belongs in [{home}]{f', which starts on line {line}' if line else ''}."
        return "It belongs in the [[node]] table of a node." if self._file and name in NODE_KEYS else None

    def with_homes(self, where: str, table: Mapping[str, Any]) -> dict[str, Any]:
        """Return a table whose values are checked, with `~` expanded in its paths."""
        paths = {key: self._with_home(f"{where}.{key}", table[key]) for key in _PATH_KEYS if key in table}
        if table.get("api", "").startswith("unix:"):
            paths["api"] = "unix:" + self._with_home(f"{where}.api", table["api"].removeprefix("unix:"))
        return {**table, **paths}

    def _with_home(self, key: str, path: str) -> str:
        if not path.startswith("~"):
            return path
        if os.path.exists(literal := self.base_dir / path):  # A node may have kept its data there.
            problem = f"{literal} exists, so {path!r} may mean either that or a path in a home directory"
            raise self.fail(key, problem, 'Write "./" before the "~" to keep using it, or else write the full path.')
        if not (whole := expanded(path)).is_absolute():
            problem = f"this machine has no home directory for {path.partition('/')[0]!r}"
            raise self.fail(key, problem, "Write the full path.")
        return str(whole)

    def choice(self, data: Mapping[str, object], key: str, allowed: tuple[str, ...], where: str = "") -> str:
        """Return the value of a key that allows only a few words. The first one is the default."""
        value = data.get(key, allowed[0])
        if value in allowed and isinstance(value, str):
            return value
        raise self.refuse(where + key, value, "Use " + " or ".join(f'"{word}"' for word in allowed) + ".")

    def table[T](self, name: str, kind: type[T], data: object) -> T:
        """Return one table, such as [timing], with every value checked against its range in `tables.py`."""
        if name == SHORTHAND and isinstance(data, str):
            remedy = "Write [timing] and its keys. `raftstore init --timing` and `raftstore config set` take a name."
            raise self.fail(name, "this file cannot name a timing", remedy)
        if not isinstance(data, Mapping):
            raise self.fail(name, "this must be a table", f"Write [{name}] on its own line.")
        specs = {f.name: f for f in fields(kind)}  # type: ignore[arg-type]  # every kind is a dataclass
        data = self.known(name, data, tuple(specs))
        for key, value in data.items():
            meta = specs[key].metadata
            default = specs[key].default
            if default == ():
                if not isinstance(value, list):
                    raise self.refuse(f"{name}.{key}", value, f'Write a list, such as ["{meta["example"]}"].')
            elif isinstance(default, bool):
                if type(value) is not bool:
                    raise self.refuse(f"{name}.{key}", value, "Write true or false, without quotes.")
            elif "choices" in meta:
                self.choice(data, key, meta["choices"], f"{name}.")
            elif "low" not in meta:
                self.text(f"{name}.{key}", value, empty=default == "")
            elif type(value) is not int or not meta["low"] <= value <= meta["high"]:
                remedy = f"Use a whole number from {meta['low']} to {meta['high']}.{quotes_advice(value)}"
                raise self.refuse(f"{name}.{key}", value, remedy)
        return kind(**self.with_homes(name, data))

    def text(self, key: str, value: object, *, empty: bool = False) -> str:
        """Check that a value is a single-line string. `empty` allows the empty string."""
        if isinstance(value, str) and value.isprintable() and (value or empty):
            return value
        remedy = "Use a string in quotes, on one line" + ("." if empty else " and not empty.")
        raise self.refuse(key, value, remedy)

    def typed[T](self, key: str, text: str, read: Callable[[str], T]) -> T:
        """Read a value with a function whose ValueError also says what to write."""
        try:
            return read(text)
        except ValueError as error:
            raise self._error(key, str(error)) from None

    def parsed[T](self, key: str, text: str, parse: Callable[[str], T], form: str) -> T:
        """Read an address. `form` describes the expected format."""
        try:
            return parse(text)
        except ValueError as error:
            problem = f"{text!r} cannot be used, because {error}" if text else _problem_with(None)
            raise self.fail(key, problem, f"Write {form}.") from None


def _spelling_advice(name: str, keys: tuple[str, ...]) -> str:
    near = difflib.get_close_matches(name.lower(), keys, n=1)
    return f"Did you mean {near[0]!r}?" if near else f"Remove it. The known keys are {', '.join(keys)}."


def quotes_advice(number: object) -> str:
    return " Write it without quotes." if isinstance(number, str) and number.isdecimal() else ""


def _problem_with(value: object) -> str:
    """Say that a key is missing (None) or has a value that is not allowed."""
    if value is None:
        return "this key is missing"
    shown = beginning_of(repr(value), SHOWN_VALUE_CHARS_MAX)
    invisible = [each for each in value if not (each.isascii() or each.isprintable())] if isinstance(value, str) else []
    why = f", because it contains the invisible character {character_name(invisible[0])}" if invisible else ""
    return f"the value {shown} is not allowed{why}"
