"""Turns response types and request arguments into the named schemas of an OpenAPI 3.0 document."""

import inspect
import re
import sys
from collections.abc import Iterable
from enum import StrEnum
from functools import cache
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, NotRequired, Union, get_args, get_origin, get_type_hints, is_typeddict

from raftstore.node.http.values import Argument, Arguments, Parts, Schema

_PLAIN: dict[object, Schema] = {
    str: {"type": "string"},
    int: {"type": "integer", "format": "int64"},  # Without a format, generators assume 32 bits.
    float: {"type": "number", "format": "double"},
    bool: {"type": "boolean"},
    dict: {"type": "object"},
    dict[str, object]: {"type": "object"},
}
_CLASS = re.compile(r"class (\w+)\(([\w, =]*)\):")
_COMMENTED_KEY = re.compile(r"    (\w+): .*  #: (.*)")


class Components:
    """Builds the schema of a type or an argument. `schemas` collects the named ones, which the others refer to."""

    def __init__(self) -> None:
        self.schemas: dict[str, Schema] = {}

    def of_type(self, kind: Any) -> Schema:
        """Return the schema of a type. Objects allow additional keys, because later releases may add some."""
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
        # This is the default, but unless it is explicit, some generated clients fail on unknown keys.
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
            raise TypeError(f"two different API types are named {name}")
        return {"$ref": f"#/components/schemas/{name}"}


def _object(properties: dict[str, Schema], required: Iterable[str]) -> Schema:
    return _with({"type": "object", "properties": properties}, required=list(required) or None)


def _with(schema: Schema, **keywords: object) -> Schema:
    """Add the keywords that are not None. Siblings of a `$ref` are ignored, so a reference is wrapped in `allOf`."""
    given = {keyword: value for keyword, value in keywords.items() if value is not None}
    if isinstance(description := given.get("description"), str):
        given["description"] = re.sub(r"\bNone\b", "null", description)
    return ({"allOf": [schema]} if given and "$ref" in schema else schema) | given


def _or_null(schema: Schema) -> Schema:
    """Make a schema nullable. An `enum` must also list null, or it would still be forbidden."""
    return _with(schema, nullable=True, enum=[*schema["enum"], None] if "enum" in schema else None)


@cache
def _comments(module: str) -> dict[str, dict[str, str]]:
    """Return the comment on each key of each class in a module, including keys inherited within that module.

    Python discards comments, so they are read from the source. An installation without source files has none.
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
