"""Turns the types of answers and the arguments of requests into the named schemas of an OpenAPI 3.0 document."""

from __future__ import annotations

import inspect
import re
import sys
from collections.abc import Iterable
from enum import StrEnum
from functools import cache
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, NotRequired, Union, get_args, get_origin, get_type_hints, is_typeddict

from raftstore.store.admin.values import Argument, Arguments, Parts, Schema

_PLAIN: dict[object, Schema] = {
    str: {"type": "string"},
    int: {"type": "integer", "format": "int64"},  # Without the format, generators take 32 bits.
    float: {"type": "number", "format": "double"},
    bool: {"type": "boolean"},
    dict: {"type": "object"},
    dict[str, object]: {"type": "object"},
}
_CLASS = re.compile(r"class (\w+)\(([\w, =]*)\):")
_COMMENTED_KEY = re.compile(r"    (\w+): .*  #: (.*)")


class Components:
    """Gives the schema of a type or an argument. `schemas` collects those with a name, to which the others refer."""

    def __init__(self) -> None:
        self.schemas: dict[str, Schema] = {}

    def of_type(self, kind: Any) -> Schema:
        """Return the schema of a type. An object may have more keys, because later releases add some."""
        origin, arguments = get_origin(kind), get_args(kind)
        if origin is NotRequired:
            return self.of_type(arguments[0])
        if origin is Annotated:
            return self.of_type(arguments[0]) | dict(arguments[1:])
        if origin in (Union, UnionType):
            choices = [self.of_type(choice) for choice in arguments if choice is not NoneType]
            schema = choices[0] if len(choices) == 1 else {"oneOf": choices}
            return _or_null(schema) if NoneType in arguments else schema
        if origin is Literal:
            return {"type": "string", "enum": list(arguments)}
        if origin is list:
            return {"type": "array", "items": self.of_type(arguments[0])}
        if origin is dict and arguments[1] is not object:
            return {"type": "object", "additionalProperties": self.of_type(arguments[1])}
        if is_typeddict(kind):
            return self._named(kind.__name__.removesuffix("Json"), self._of_keys(kind))
        if inspect.isclass(kind) and issubclass(kind, StrEnum):
            # With `enum`, a generated client would fail on a value that a later release adds.
            return {"type": "string", "x-extensible-enum": [member.value for member in kind]}
        return dict(_PLAIN[kind])

    def _of_keys(self, kind: Any) -> Schema:
        comments = _comments(kind.__module__).get(kind.__name__, {})
        keys = get_type_hints(kind, include_extras=True)
        properties = {key: _with(self.of_type(keys[key]), description=comments.get(key)) for key in keys}
        schema = _object(properties, (key for key in keys if key in kind.__required_keys__))
        # That is the default. But unless it is written out, some generated clients fail on a key that they do not know.
        return _with(schema, additionalProperties=True, description=inspect.getdoc(kind))

    def of_arguments(self, name: str, arguments: Arguments, *, nullable: bool = False) -> Schema:
        """Return the schema of an object that holds these arguments and no others."""
        properties = {
            key: _with(self.of_argument(argument), description=argument.description)
            for key, argument in arguments.items()
        }
        schema = _object(properties, (key for key, argument in arguments.items() if argument.required))
        return self._named(name, _with(schema, additionalProperties=False, nullable=nullable or None))

    def of_argument(self, argument: Argument) -> Schema:
        """Return the schema of one argument."""
        shape = argument.kind.shape
        if isinstance(shape, Parts):
            schema = self.of_arguments(shape.name, shape.arguments)
        else:
            schema = shape if isinstance(shape, dict) else self.of_type(shape)
        return _with(_or_null(schema) if argument.nullable else schema, default=argument.default)

    def _named(self, name: str, schema: Schema) -> Schema:
        if self.schemas.setdefault(name, schema) != schema:
            raise TypeError(f"two different types of the API have the name {name}")
        return {"$ref": f"#/components/schemas/{name}"}


def _object(properties: dict[str, Schema], required: Iterable[str]) -> Schema:
    return _with({"type": "object", "properties": properties}, required=list(required) or None)


def _with(schema: Schema, **keywords: object) -> Schema:
    """Add those of the keywords that are not None. Beside a reference none would count, so that is wrapped."""
    given = {keyword: value for keyword, value in keywords.items() if value is not None}
    if isinstance(description := given.get("description"), str):
        given["description"] = re.sub(r"\bNone\b", "null", description)
    return ({"allOf": [schema]} if given and "$ref" in schema else schema) | given


def _or_null(schema: Schema) -> Schema:
    """Allow null too. An `enum` would still forbid it, unless it lists it."""
    return _with(schema, nullable=True, enum=[*schema["enum"], None] if "enum" in schema else None)


@cache
def _comments(module: str) -> dict[str, dict[str, str]]:
    """Return the comment beside each key of each class in a module, also of the keys that it inherits there.

    Python keeps no comments, so they come from the source. A package that is installed without it has none.
    """
    try:
        source = inspect.getsource(sys.modules[module])
    except OSError:
        return {}
    classes: dict[str, dict[str, str]] = {}
    keys: dict[str, str] = {}
    for line in source.splitlines():
        if found := _CLASS.match(line):
            keys = {key: text for base in found[2].split(", ") for key, text in classes.get(base, {}).items()}
            classes[found[1]] = keys
        elif found := _COMMENTED_KEY.match(line):
            keys[found[1]] = found[2]
    return classes
