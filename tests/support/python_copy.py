"""Copies the Python that runs this file into a root file system: python tests/support/python_copy.py ROOT

Debian has no Python that is new enough, so the copy stands in for that of docs/operate/deploy.md, and that of the base
image. Like the latter it has no bytecode. A distribution's own Python does not work, because it is spread over /usr.
"""

import shutil
import sys
import sysconfig
from pathlib import Path

PREFIX = "opt/python3.14"  # as in the manual, whichever version runs the tests
STANDARD_LIBRARY = Path(sysconfig.get_path("stdlib"))


def copy_python(root):
    source, target = Path(sys.base_prefix), root / PREFIX
    if source == Path("/usr"):
        raise RuntimeError("The distribution's Python cannot be copied. Run the tests with another, such as uv's.")
    unwanted = shutil.ignore_patterns("__pycache__", "config-*", "site-packages", "test")
    shutil.copytree(STANDARD_LIBRARY, target / "lib" / STANDARD_LIBRARY.name, ignore=unwanted)
    for library in source.glob("lib/*.so*"):
        shutil.copy(library, target / "lib", follow_symlinks=False)
    (target / "bin").mkdir()
    shutil.copy(source / "bin" / STANDARD_LIBRARY.name, target / "bin/python3")
    for library in target.glob("lib/libpython*.so.*"):  # The program may look for it only where it was built.
        link(root, f"usr/lib/{library.name}", library)


def link(root, name, target):
    """Make a symlink that works once `root` is the root directory."""
    (root / name).parent.mkdir(parents=True, exist_ok=True)
    (root / name).symlink_to("/" / target.relative_to(root))


if __name__ == "__main__":
    copy_python(Path(sys.argv[1]))
