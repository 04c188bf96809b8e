"""The files of both packages, for tests that examine the source. Add a scan of all of it to tests/test_source.py."""

import functools
from pathlib import Path

ROOT = Path(__file__).parents[2]


@functools.cache
def package_files() -> tuple[Path, ...]:
    """Return each file of raftstore and jepsen_like that is not built, from the root of the repository."""
    found = (path for package in ("raftstore", "jepsen_like") for path in (ROOT / package).rglob("*"))
    sources = (path for path in found if "__pycache__" not in path.parts and path.suffix != ".so" and path.is_file())
    return tuple(sorted(path.relative_to(ROOT) for path in sources))
