"""Imports a package's public name on first use."""

from importlib import import_module


def import_name(module: str, name: str) -> object:
    """Return `name` of `module`, for the `__getattr__` of a package.

    Python interprets an AttributeError from `__getattr__` as a missing name, and discards it. So one that is raised
    during the import is converted to an ImportError that shows the cause.
    """
    try:
        return getattr(import_module(module), name)
    except AttributeError as problem:
        raise ImportError(f"{name} cannot be imported from {module}: {problem}", name=module) from problem
