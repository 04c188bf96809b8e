"""What the steps need from this machine, and the variables with which they start."""

import os
import platform
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

PROJECT = Path(__file__).resolve().parents[2]
CLASSIFIERS = tomllib.loads((PROJECT / "pyproject.toml").read_text())["project"]["classifiers"]
NEWEST = [line.split()[-1] for line in CLASSIFIERS if line.startswith("Programming Language :: Python :: 3.")][-1]
NEWEST_PYTHON = os.environ.get("NEWEST_PYTHON") or f"python{NEWEST}"
PATH = f"{os.environ['PATH']}:/usr/sbin:/sbin"

# Without bytecode, every process would recompile all of raftstore. The others would change what is built or tested.
UNSET = {
    "PYTHONDONTWRITEBYTECODE",
    "PYTHONPATH",
    "PYTEST_ADDOPTS",
    "RAFTSTORE_THOROUGH",
    "HATCH_BUILD_HOOK_ENABLE_MYPYC",
    "MYPYC_OPT_LEVEL",
}
ENVIRONMENT = {name: value for name, value in os.environ.items() if name not in UNSET} | {
    "PATH": PATH,
    "PIP_DISABLE_PIP_VERSION_CHECK": "1",
    "RAFTSTORE_FAIL_DEPRECATED": "1",
    "python": sys.executable,
    "newest_python": os.path.abspath(shutil.which(NEWEST_PYTHON) or NEWEST_PYTHON),  # Steps run in another folder.
}


def cgroup_v1() -> str | None:
    return None if Path("/sys/fs/cgroup/memory").is_dir() else "it needs cgroup v1, and this machine has only v2"


def micromamba() -> str | None:
    return (
        None if shutil.which("micromamba", path=PATH) else "put micromamba in PATH, for the programs from conda-forge"
    )


def newest_python() -> str | None:
    """Check that it starts and has the right version, because pyenv's shims are in PATH even if they do not work."""
    advice = f"put python{NEWEST} in PATH, or its path in NEWEST_PYTHON"
    if not (program := shutil.which(NEWEST_PYTHON)):
        return f"{NEWEST_PYTHON} was not found: {advice}"
    version = subprocess.run([program, "--version"], capture_output=True, text=True).stdout
    return None if version.startswith(f"Python {NEWEST}.") else f"{program} does not start Python {NEWEST}: {advice}"


def root() -> str | None:
    return None if os.geteuid() == 0 else "it needs root"


def x86_64() -> str | None:
    return None if platform.machine() == "x86_64" else "the guest needs an x86-64 machine"
