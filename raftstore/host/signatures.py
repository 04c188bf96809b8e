"""Finds out which arguments a program's function takes, without evaluating its annotations.

`inspect.signature` runs them in every format, even the one for strings. They may name what only a type checker imports,
trigger a lazy import, or have any other effect. So it gets a stand-in that has the same parameters and no annotations.
"""

import inspect
from collections.abc import Callable
from functools import partial
from types import BuiltinFunctionType, FunctionType, MethodDescriptorType, MethodType
from typing import Any


def signature_of(function: Callable[..., object]) -> inspect.Signature:
    """Return the function's parameters. If they are unknown, the result accepts any arguments."""
    try:
        return inspect.signature(_stand_in(function))
    except TypeError, ValueError:  # Many builtins have no signature.
        return inspect.signature(_takes_anything)


def _stand_in(function: Any) -> Callable[..., object]:
    if hasattr(function, "__wrapped__") or hasattr(function, "__signature__"):
        return _takes_anything  # It may show another function's signature, and a decorator can add or drop arguments.
    kind = type(function)  # `isinstance` takes a mock with a function's spec for a function.
    if kind is FunctionType:
        return FunctionType(
            function.__code__, {}, None, function.__defaults__, function.__closure__, function.__kwdefaults__
        )
    if kind is MethodType:
        return MethodType(_stand_in(function.__func__), function.__self__)
    if kind in (BuiltinFunctionType, MethodDescriptorType):
        builtin: Callable[..., object] = function
        return builtin
    call = inspect.getattr_static(kind, "__call__", None)
    if call is partial.__call__:
        return partial(_stand_in(function.func), *function.args, **function.keywords)
    if call is type.__call__:
        return MethodType(_stand_in(function.__init__), function)
    if type(call) is FunctionType:
        return MethodType(_stand_in(call), function)
    return _takes_anything


def _takes_anything(*_arguments: object, **_keywords: object) -> None:
    """Stand in for a function whose parameters are unknown."""
