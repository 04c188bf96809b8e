"""The annotations of public classes and functions can be evaluated, as Sphinx, pydantic and `inspect.signature` do.

A type that is imported only under `TYPE_CHECKING` would make them raise NameError.
"""

import inspect
import pkgutil
import re
from pathlib import Path
from typing import get_type_hints

import pytest

pytestmark = pytest.mark.slow  # It imports nearly everything.

ROOT = Path(__file__).parents[1]
REFERENCE = "".join(page.read_text() for page in ROOT.glob("docs/reference/*.md"))


def public_names():
    """The names that the API reference prints, and those that their modules export."""
    names = set(re.findall(r"\.\. auto(?:class|exception|function):: ([\w.]+)", REFERENCE))
    modules = {name.rpartition(".")[0] for name in names} | set(re.findall(r"\.\. automodule:: ([\w.]+)", REFERENCE))
    for module in modules:
        names |= {f"{module}.{name}" for name in getattr(pkgutil.resolve_name(module), "__all__", ())}
    return names


def annotated_parts(name):
    """Yield a public class or function, and each public method and property of a class, with their dotted names."""
    found = pkgutil.resolve_name(name)
    if callable(found):
        yield name, found
    if inspect.isclass(found):
        for attribute, member in inspect.getmembers(found):
            function = member.fget if isinstance(member, property) else member
            is_public = not attribute.startswith("_") or attribute.endswith("__")
            if is_public and (inspect.isfunction(function) or inspect.ismethod(function)):
                yield f"{name}.{attribute}", function


def resolves(part):
    try:
        get_type_hints(part)
    except NameError:
        return False
    return True


def test_the_type_hints_of_public_names_resolve():
    parts = {dotted: part for name in public_names() for dotted, part in annotated_parts(name)}
    assert {"raftstore.Session", "raftstore.Node.__init__", "raftstore.SessionHandle.is_live"} < parts.keys()
    assert [dotted for dotted, part in parts.items() if not resolves(part)] == []
