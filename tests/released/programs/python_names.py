"""Prints facts about Python names: that they exist, their arguments, their members and their values.

It reads a list of dotted names. A module stands for its public names. The heading "unprinted" marks the members that
Sphinx leaves out.
"""

import dataclasses
import enum
import inspect
import json
import pkgutil
import sys

PUBLIC_DUNDERS = ("__enter__", "__aenter__")
MISSING = object()


def resolve(dotted):
    """Return what `from parent import last` gives. A function may hide the module of the same name."""
    parent, _, last = dotted.rpartition(".")
    try:
        found = getattr(pkgutil.resolve_name(parent), last, MISSING) if parent else MISSING
        return pkgutil.resolve_name(dotted) if found is MISSING else found
    except ImportError, AttributeError:
        return MISSING


def is_ours(thing):
    return (getattr(thing, "__module__", None) or "").startswith(("raftstore", "jepsen_like"))


def public_names(module):
    defined_here = [
        name
        for name, value in vars(module).items()
        if not name.startswith("_") and getattr(value, "__module__", None) == module.__name__
    ]
    return getattr(module, "__all__", defined_here)


def how_it_is_used(function):
    if inspect.iscoroutinefunction(function):
        return "is awaited"
    return "is iterated" if inspect.isasyncgenfunction(function) else "is called"


def signature_facts(path, function):
    try:
        parameters = inspect.signature(function).parameters.values()
    except TypeError, ValueError:  # It has the constructor of a built-in class.
        return
    if inspect.isroutine(function):
        yield (*path, how_it_is_used(function))
    for position, parameter in enumerate((each for each in parameters if each.name not in ("self", "cls")), 1):
        if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            continue
        argument = (*path, f"argument {parameter.name}")
        yield argument
        if parameter.kind != parameter.KEYWORD_ONLY:
            yield (*argument, f"is at position {position}")
        if parameter.default is parameter.empty:
            yield (*path, "demands", parameter.name)
        elif type(parameter.default) in (type(None), bool, int, float, str) or parameter.default == ():
            yield (*argument, f"has the default {parameter.default!r}")


def is_unprinted(member):
    """Return whether this is a method or a property that has no docstring for users."""
    text = inspect.getdoc(member)
    return (inspect.isfunction(member) or isinstance(member, property)) and (not text or ":meta private:" in text)


def class_facts(path, cls):
    for base in cls.__mro__[1:]:
        if issubclass(base, BaseException) or base in (int, str, tuple):
            yield (*path, f"is a {base.__name__}")
    if issubclass(cls, enum.Enum):
        for name, member in cls.__members__.items():
            yield (*path, name, f"has the value {member.value!r}")
        return
    yield from signature_facts(path, cls)
    if hasattr(cls, "_fields"):
        yield (*path, f"unpacks into {len(cls._fields)} values")
    fields = [field.name for field in dataclasses.fields(cls)] if dataclasses.is_dataclass(cls) else []
    for name in {*fields, *dir(cls)}:
        member = getattr(cls, name, MISSING)
        is_public = not name.startswith("_") or name in PUBLIC_DUNDERS
        if is_public and (member is not MISSING or name in fields):
            yield (*path, name)
            if name not in PUBLIC_DUNDERS and is_unprinted(member):
                yield ("unprinted", path[1], name)
            if callable(member) and is_ours(member):
                yield from signature_facts((*path, name), member)


def name_facts(dotted, thing):
    path = ("python", dotted)
    yield path
    if inspect.isclass(thing) and is_ours(thing):
        yield from class_facts(path, thing)
    elif callable(thing) and not inspect.isclass(thing):
        yield from signature_facts(path, thing)


def facts(wanted):
    for dotted in wanted:
        thing = resolve(dotted)
        if inspect.ismodule(thing):
            yield ("python", dotted)
            for name in public_names(thing):
                yield from name_facts(f"{dotted}.{name}", getattr(thing, name))
        elif thing is not MISSING:
            yield from name_facts(dotted, thing)


print(json.dumps(list(facts(json.load(sys.stdin)))))
