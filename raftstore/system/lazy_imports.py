"""Imports a package's public name at its first use."""

from __future__ import annotations

from importlib import import_module


def import_name(module: str, name: str) -> object:
    """Return `name` of `module`, for the `__getattr__` of a package.

    Python takes an AttributeError from there for a name that the package lacks, and drops it. So one that the import
    raises becomes an ImportError, which shows its cause.
    """
    try:
        return getattr(import_module(module), name)
    except AttributeError as problem:
        raise ImportError(f"{name} cannot be imported from {module}: {problem}", name=module) from problem
