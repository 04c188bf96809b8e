"""Loads the classes and functions that a user names, and formats their errors without this project's frames."""

import asyncio
import importlib
import importlib.util
import inspect
import os
import sys
import threading
import traceback
from collections.abc import Callable
from pathlib import Path
from types import FrameType, ModuleType
from typing import Any

import raftstore

FORMS = "write module:name or path/to/file.py:name"
FRAMES_SHOWN = 8  # of one traceback: the innermost ones
_NOT_THE_USERS = (
    *(f"{Path(file).parent}{os.sep}" for file in (raftstore.__file__, asyncio.__file__, importlib.__file__)),
    f"{Path(__file__).parents[1]}{os.sep}",
    threading.__file__,
    "<frozen ",
)


class CouldNotCheck(Exception):  # noqa: N818 - an outcome
    """There is no verdict, because the gateway could not be run or watched. The message says why."""


class WrongName(CouldNotCheck):
    """An argument does not refer to anything usable."""


def explain(problem: BaseException) -> str:
    """Format an exception and its direct cause, showing only the user's frames."""
    cause = problem.__cause__
    return _with_frames(problem) + ("" if cause is None else f"\nIts cause:\n{_with_frames(cause)}")


def _with_frames(problem: BaseException) -> str:
    frames = [f for f in traceback.extract_tb(problem.__traceback__) if not f.filename.startswith(_NOT_THE_USERS)]
    if not frames and isinstance(problem, raftstore.RaftstoreError):
        return str(problem)
    lines = traceback.format_list(frames[-FRAMES_SHOWN:]) + traceback.format_exception_only(problem)
    return "".join(lines).rstrip()


def users_lines(frame: FrameType | None) -> str:
    """Return the user's lines in the stack of a running thread, as a traceback shows them."""
    stack = [] if frame is None else traceback.extract_stack(frame)
    frames = [f for f in stack if not f.filename.startswith(_NOT_THE_USERS) and not _is_standard(f.filename)]
    return "".join(traceback.format_list(frames[-FRAMES_SHOWN:])).rstrip()


def _is_standard(file: str) -> bool:
    """Return whether a file belongs to the standard library. Installed packages may be in the same directory."""
    path = Path(file)
    return path.is_relative_to(Path(os.__file__).parent) and "site-packages" not in path.parts


def load(reference: str) -> Callable[..., Any]:
    """Return the class or function that "module:name" or "file.py:name" means. Raises CouldNotCheck."""
    place, _, name = reference.strip().rpartition(":")
    if meant := _meant_by(reference.strip()):
        raise WrongName(f"{reference!r} does not name a class or function; did you mean {meant}?")
    if not place or not name:
        raise WrongName(f"{reference!r} does not name a class or function; {FORMS}")
    found: Any = _import(place)
    for part in name.split("."):
        if not hasattr(found, part):
            raise WrongName(f"{place} has no {name!r}; it defines {_defined_in(found) or 'no class or function'}")
        found = getattr(found, part)
    if not callable(found):
        raise WrongName(f"{reference} is not a class or function")
    return found  # type: ignore[no-any-return]


def _meant_by(reference: str) -> str | None:
    """Return the correct form of a reference written as a pytest id, a call or a dotted name."""
    meant = reference.replace("::", ":").removesuffix("()")
    module, _, name = meant.rpartition(".")
    if ":" not in meant and module and name.isidentifier() and name != "py":
        meant = f"{module}:{name}"
    return meant if meant != reference and ":" in meant else None


def reference_to(thing: Callable[..., Any]) -> str:
    """Return the reference that `load` uses to find a class or function in another process."""
    name = getattr(thing, "__qualname__", "<")
    file = getattr(inspect.getmodule(thing), "__file__", None)
    if "<" in name or file is None:
        raise WrongName(f"other processes cannot import {thing!r}; define it at the top level of a file")
    return f"{file}:{name}"


def _defined_in(module: Any) -> str:
    home = getattr(module, "__name__", None)
    return ", ".join(name for name, one in vars(module).items() if callable(one) and _home_of(one) == home)


def _home_of(thing: Any) -> str | None:
    return getattr(thing, "__module__", None)


def _import(place: str) -> ModuleType:
    is_file = place.endswith(".py") or os.sep in place
    path = Path(os.path.expanduser(place))
    if is_file and not path.is_file():
        hint = f"; did you mean {place}.py?" if os.path.isfile(f"{path}.py") else ""
        raise WrongName(f"file not found: {place}{hint}")
    if not is_file and not all(place.split(".")):
        raise WrongName(f"{place!r} is not the name of a module; {FORMS}")
    if os.getcwd() not in sys.path:
        sys.path.insert(0, os.getcwd())
    try:
        return _import_file(path.resolve()) if is_file else importlib.import_module(place)
    except (Exception, SystemExit) as problem:
        if isinstance(problem, ModuleNotFoundError) and f"{place}.".startswith(f"{problem.name}."):
            raise WrongName(f"module {place} not found in {os.getcwd()} or the installed packages") from None
        raise CouldNotCheck(f"{place} cannot be imported:\n{explain(problem)}") from None


def _import_file(path: Path) -> ModuleType:
    """Import a file so that it can import its sibling modules and its parent package."""
    root = path.parent
    names = [] if path.stem == "__init__" else [path.stem]
    while (root / "__init__.py").exists() and root.name.isidentifier():
        names.insert(0, root.name)
        root = root.parent
    if str(root) not in sys.path:
        sys.path.insert(0, str(root))
    name = ".".join(names)
    if root != path.parent:
        return importlib.import_module(name)
    if name in sys.modules:
        if getattr(sys.modules[name], "__file__", None) == str(path):
            return sys.modules[name]
        name = f"checked_{name}"  # Do not shadow another module.
    spec = importlib.util.spec_from_file_location(name, path)
    if spec is None or spec.loader is None:
        raise ImportError("the name of a Python file must end in .py")
    module = sys.modules[name] = importlib.util.module_from_spec(spec)
    try:
        spec.loader.exec_module(module)
    except BaseException:
        del sys.modules[name]
        raise
    return module
