"""A plugin for mypy that finds the mistakes for which no annotation is both strict enough and compatible.

A `Literal` that rejects `policy="denny"` would also reject a correct `str` from a configuration file. Overloads that
reject two proofs would reject two optional ones. And a handle may end with any reason that an operator has typed. So
this plugin judges only what is certain: string literals, and arguments that cannot be None.
"""

from collections.abc import Callable, Collection
from difflib import get_close_matches

from mypy.nodes import ComparisonExpr, Context, Expression, MemberExpr, StrExpr
from mypy.plugin import MethodContext, Plugin
from mypy.types import Instance, LiteralType, Type, get_proper_type

from raftstore.host.end_reasons import EndReason
from raftstore.session_ops import CONSISTENCY
from raftstore.types import POLICIES, Reason

_CHOICES = {"policy": POLICIES, "consistency": CONSISTENCY.choices}
_REASONS = frozenset(Reason.__members__)
_END_REASONS = _REASONS.union(EndReason.__members__)
_SIMILARITY = 0.8  # A string that is less like every known reason counts as a reason of the program's own.
_HANDLE = "raftstore.host.handle.BaseHandle"


class RaftstorePlugin(Plugin):
    """Checks the calls of raftstore's methods, and comparisons of its reasons."""

    def get_method_hook(self, fullname: str) -> Callable[[MethodContext], Type] | None:
        owner, _, method = fullname.rpartition(".")
        if method in ("__eq__", "__ne__"):
            return _check_comparison if owner in ("builtins.str", "raftstore.types.Reason") else None
        return _check_call if owner.startswith("raftstore.") else None


def plugin(_version: str) -> type[Plugin]:
    """Return the plugin. mypy calls this."""
    return RaftstorePlugin


def _check_call(call: MethodContext) -> Type:
    for name, expressions in zip(call.callee_arg_names, call.args, strict=True):
        for expression in expressions if name in _CHOICES else ():
            if isinstance(expression, StrExpr) and expression.value not in _CHOICES[str(name)]:
                choices = " or ".join(f'"{choice}"' for choice in _CHOICES[str(name)])
                call.api.fail(f'{name} must be {choices}, not "{expression.value}"', expression)
    if _is_certainly_given(call, "counter") and _is_certainly_given(call, "token"):
        call.api.fail("Pass either a counter or a token, not both", call.context)
    return call.default_return_type


def _is_certainly_given(call: MethodContext, name: str) -> bool:
    if name not in call.callee_arg_names:
        return False
    at = call.callee_arg_names.index(name)
    is_by_name = call.arg_names[at] == [name]
    return is_by_name and isinstance(get_proper_type(call.arg_types[at][0]), Instance | LiteralType)


def _check_comparison(call: MethodContext) -> Type:
    match call.context:
        case ComparisonExpr(operands=[MemberExpr(name="reason") as left, StrExpr(value=text)]):
            if _is_instance(call, left, "raftstore.types.Reason") and text not in _REASONS:
                _report_reason(call, text, _REASONS, left)
            elif _is_instance(call, left.expr, _HANDLE) and _is_misspelled(text):
                _report_reason(call, text, _END_REASONS, left)
    return call.default_return_type


def _is_instance(call: MethodContext, expression: Expression, base: str) -> bool:
    found = get_proper_type(call.api.get_expression_type(expression))
    return isinstance(found, Instance) and found.type.has_base(base)


def _is_misspelled(text: str) -> bool:
    return text not in _END_REASONS and bool(get_close_matches(text.upper(), _END_REASONS, cutoff=_SIMILARITY))


def _report_reason(call: MethodContext, text: str, known: Collection[str], where: Context) -> None:
    [nearest] = get_close_matches(text.upper(), known, n=1, cutoff=0)
    call.api.fail(f'"{text}" is not a reason; did you mean "{nearest}"?', where)
