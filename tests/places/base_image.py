"""What turns a minimal Debian from mmdebstrap into a stand-in for Python's official image, which needs a registry."""

import re
import shutil
import tarfile

from tests.support.python_copy import PREFIX, STANDARD_LIBRARY, copy_python, link
from tests.wireguard.documented import ROOT

CONTAINERFILE = (ROOT / "deploy/Containerfile").read_text()
NAME = re.search("ARG BASE=(.*)", CONTAINERFILE)[1]
RELEASE = NAME.rpartition("-")[2]  # of Debian
LIBRARIES = "libpython3-stdlib"  # It depends on what a Python that was built on Debian needs, and has no program.
FIND_MIRROR = """
    here=$(. /etc/os-release && echo "$VERSION_CODENAME")
    mirror=$(apt-get indextargets --format '$(REPO_URI)' "Origin: Debian" "Codename: $here" | grep -m 1 ^http)
"""
# An option of `import`. The entry point must not get the base's command as its argument.
SETTINGS = """--change 'CMD ["python3"]'"""


def add_python(archive):
    """Append the Python of the tests to this tar file, with links from where the official image has its own."""
    root = archive.with_name("python")
    copy_python(root)
    link(root, "usr/local/bin/python3", root / PREFIX / "bin/python3")
    link(root, f"usr/local/lib/{STANDARD_LIBRARY.name}", root / PREFIX / "lib" / STANDARD_LIBRARY.name)
    links = [path for path in root.glob("usr/**") if path.is_symlink()]  # Podman refuses a directory that comes twice.
    with tarfile.open(archive, "a") as tar:
        for path in (root / PREFIX, *links):
            tar.add(path, f"./{path.relative_to(root)}")
    shutil.rmtree(root)
