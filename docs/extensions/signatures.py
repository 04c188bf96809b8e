"""A Sphinx extension that leaves private arguments and bases out of the signatures that autodoc prints."""

import ast
from typing import Any

from sphinx.application import Sphinx

from raftstore.system.unique import Unique

# Besides these, each argument whose name begins with an underscore is left out.
HIDDEN = {"raftstore.manage.load_backup": {"disk"}}  # for the simulator


def without_hidden(name: str, signature: str) -> str:
    """Return a signature such as `(a, *, _b=1)` without its hidden arguments."""

    def is_shown(argument: ast.arg) -> bool:
        return not argument.arg.startswith("_") and argument.arg not in HIDDEN.get(name, ())

    try:
        [function] = ast.parse(f"def f{signature}: ...").body
    except SyntaxError:  # A default is shown by its repr.
        return signature
    assert isinstance(function, ast.FunctionDef)
    arguments = function.args
    if all(map(is_shown, arguments.args + arguments.kwonlyargs)):
        return signature
    while arguments.defaults and not is_shown(arguments.args[-1]):
        del arguments.args[-1], arguments.defaults[-1]
    defaults = zip(arguments.kwonlyargs, arguments.kw_defaults, strict=True)
    arguments.kw_defaults = [default for argument, default in defaults if is_shown(argument)]
    arguments.kwonlyargs = list(filter(is_shown, arguments.kwonlyargs))
    return f"({ast.unparse(arguments)})"


def process_signature(
    app: Sphinx, what: str, name: str, obj: Any, options: Any, signature: str | None, returns: str | None
) -> tuple[str, str | None] | None:
    return (without_hidden(name, signature), returns) if signature else None


def process_bases(app: Sphinx, name: str, obj: Any, options: Any, bases: list[type]) -> None:
    bases[:] = [base for base in bases if base is not Unique]


def setup(app: Sphinx) -> None:
    app.connect("autodoc-process-signature", process_signature)
    app.connect("autodoc-process-bases", process_bases)
