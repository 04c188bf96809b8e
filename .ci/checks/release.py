"""Builds a release from the last commit, and tests it. When every step has passed, it replaces dist/ with these files:

  raftstore-VERSION.tar.gz   the plain source, which pip can install anywhere
  raftstore-VERSION-*.whl    with compiled modules, for this version of Python
  requirements.txt           the exact versions of all dependencies, with the hashes of their files
  sbom.cdx.json              the software bill of materials, with licenses (CycloneDX)
  SHA256SUMS                 the checksums of these files

It includes the steps of .ci/run and .ci/deep, but does not repeat one whose result is still valid. The files are always
built from this commit. The newest supported Python comes from PATH, or from the variable NEWEST_PYTHON. Nothing is
published.
"""

import sys
from typing import Any

from checks import change, common, deep
from checks.dist import release
from checks.machine import ENVIRONMENT, NEWEST, PROJECT, newest_python, root
from checks.record import Step

FUNCTIONS = r"""
PATH=$kept/tools/bin:$PATH

# clone FOLDER: check out the commit anew, because other steps leave files in $source
clone() {
  git clone --quiet --shared --no-checkout "$source" "$1"
  git -C "$1" checkout --quiet --detach "$commit"
}

# environment FOLDER PYTHON: make a virtual environment with the pinned dependencies
environment() {
  "$2" -m venv --without-pip "$1"
  # pip would demand hashes for the constraints too.
  PIP_CONSTRAINT=/dev/null pip --python "$1" install --quiet --require-hashes \
    -r "$kept/requirements/dist/requirements.txt"
}

# try PYTHON WHAT...: install WHAT into a fresh environment, and run the demo there
try() {
  environment venv "$1"
  shift
  pip --python venv install --quiet --no-deps --no-cache-dir "$@" # The cache may have the wheel of an earlier archive.
  pip --python venv check
  venv/bin/raftstore demo
  venv/bin/python --version
  venv/bin/raftstore --version
}
"""


def step(name: str, purpose: str, script: str, **options: Any) -> Step:
    return Step(name, purpose, common.FUNCTIONS + FUNCTIONS + script, is_per_commit=True, **options)


BUILD = [
    step(
        "tools",
        "install the build tools",
        """
        "$python" -m venv "$out"
        unpin # These tools have an environment of their own, and their needs may conflict with those of the tests.
        "$out/bin/pip" install --quiet --upgrade pip # It also installs for the newest Python, which an old pip cannot.
        "$out/bin/pip" install --quiet build uv cyclonedx-bom auditwheel patchelf
        """,
    ),
    step(
        "requirements",
        "pin the dependencies to the versions that were tested",
        """
        clone source
        mkdir "$out/dist"
        uv pip compile --quiet --universal --generate-hashes --no-header --no-annotate \
          --constraints source/.ci/constraints.txt \
          --output-file "$out/dist/requirements.txt" source/pyproject.toml
        """,
        needs=["tools"],
    ),
    step(
        "archive",
        "build the source archive",
        """
        clone source
        python -m build --sdist --outdir "$out/dist" source
        """,
        needs=["tools"],
    ),
    step(
        "wheel",
        "build the compiled wheel from the source archive",
        """
        tar -xf "$kept"/archive/dist/*.tar.gz
        HATCH_BUILD_HOOK_ENABLE_MYPYC=1 python -m build --wheel --outdir built raftstore-*
        auditwheel repair --wheel-dir "$out/dist" built/*.whl # tags it with the platforms that it supports, for pip
        """,
        needs=["archive", "programs"],
    ),
    step(
        "sbom",
        "list all parts and their licenses",
        """
        # If pip installed a file by its path, the list would show that path.
        pip wheel --quiet --no-deps --no-cache-dir --wheel-dir plain "$kept"/archive/dist/*.tar.gz
        environment venv "$python"
        pip --python venv install --quiet --no-deps --no-index --find-links plain raftstore
        mkdir "$out/dist"
        cyclonedx-py environment --output-reproducible --output-file "$out/dist/sbom.cdx.json" venv/bin/python
        """,
        needs=["requirements", "archive"],
    ),
    step(
        "archive-demo",
        "install the source archive, and run the demo",
        'try "$python" "$kept"/archive/dist/*.tar.gz',
        needs=["requirements", "archive"],
    ),
    step(
        "wheel-demo",
        "install the wheel, and run the demo",
        """
        # pip gets both files, and must choose the wheel.
        try "$python" --no-index --find-links "$kept/archive/dist" --find-links "$kept/wheel/dist" raftstore
        venv/bin/raftstore --version | grep compiled
        """,
        needs=["requirements", "archive", "wheel"],
    ),
    step(
        "newest-demo",
        f"install the source archive on Python {NEWEST}, and run the demo",
        'try "$newest_python" "$kept"/archive/dist/*.tar.gz',
        needs=["requirements", "archive"],
        checks=[newest_python],
    ),
    step(
        "wheel-systemd",
        "test the wheel on machines that boot systemd",
        """
        "$source/tests/systemd/make-root" machine "$kept"/wheel/dist/*.whl
        "$source/tests/systemd/run" --root machine -q
        """,
        needs=["wheel", "install", "programs"],
        checks=[root],
    ),
]

# The build comes last, because a fix for any check would void it.
STEPS = [*change.STEPS, *(each for each in deep.STEPS if each not in change.STEPS), *BUILD]

if __name__ == "__main__":
    sys.exit(release(PROJECT, STEPS, ENVIRONMENT, __doc__))
