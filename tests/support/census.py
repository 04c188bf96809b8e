"""Measures every container of the product by walking the objects, so that a new one needs no entry in any list."""

import gc
import sys
from collections import Counter, deque
from collections.abc import Iterator

CONTAINERS = (dict, list, tuple, set, frozenset, deque)


def census() -> Counter[str]:
    """Return the entries in each attribute and global of the product, and the number of objects of each class.

    An attribute has one figure for all objects of its class. It includes the containers that are nested in it.
    """
    gc.collect()
    sizes: Counter[str] = Counter()
    for found in gc.get_objects():
        kind = type(found)
        if isinstance(found, CONTAINERS):
            continue  # It counts for the attribute that holds it.
        sizes[f"objects of {kind.__qualname__}"] += 1
        if _is_ours(kind.__module__):
            for name, value in _attributes(found):
                sizes[f"{kind.__qualname__}.{name}"] += entries_in(value)
    for module_name, module in list(sys.modules.items()):
        if _is_ours(module_name):
            for name, value in vars(module).items():
                if not name.startswith("__"):
                    sizes[f"{module_name}.{name}"] += entries_in(value)
    return +sizes


def entries_in(value: object) -> int:
    """Return the entries of a container and of those in it. A record counts as one entry, whatever its fields hold."""
    if isinstance(value, bytearray):
        return len(value)
    if not isinstance(value, CONTAINERS) or hasattr(value, "_fields"):
        return 0
    members = list(value.values() if isinstance(value, dict) else value)
    return len(members) + sum(entries_in(member) for member in members if not isinstance(member, (str, bytes, int)))


def _is_ours(module_name: object) -> bool:
    return isinstance(module_name, str) and module_name.partition(".")[0] == "raftstore"


def _attributes(found: object) -> Iterator[tuple[str, object]]:
    yield from list(getattr(found, "__dict__", {}).items())
    for kind in type(found).__mro__:
        for name in vars(kind).get("__slots__", ()):
            if not name.startswith("__"):
                yield name, getattr(found, name, None)
