"""The steps and the shell functions that both sets of checks use."""

from collections.abc import Sequence
from typing import Any

from checks.machine import root
from checks.record import Step

FUNCTIONS = r"""
PATH=$kept/install/bin:$PATH

# pin FILE: let pip take only the versions in this file, also for builds
pin() {
  export PIP_CONSTRAINT=file://${1// /%20} # pip would split a path at its spaces.
  export PIP_BUILD_CONSTRAINT=$PIP_CONSTRAINT
}
constraints=$source/.ci/constraints.txt
pin "$constraints"

# unpin: let pip take the newest versions
unpin() {
  unset PIP_CONSTRAINT PIP_BUILD_CONSTRAINT
}

# tests OPTION...: a test that lacks a program is skipped elsewhere. Here it fails, because a skip would go unnoticed.
tests() {
  pytest -q --fail-skipped='install|Podman' "$@"
}

# seeds COUNT OPTION...: simulate the next seeds, from $seed on
seeds() {
  local range=$seed:$((seed + $1))
  seed=$((seed + $1))
  shift
  echo "seeds $range $*"
  python -m jepsen_like sim --jobs "$(($(nproc) < 64 ? $(nproc) : 64))" --store "$out" --seeds "$range" "$@"
}
"""

# Files that a step may ignore. Many tests run the manual's recipes, so a step ignores `PAGES` only if it reads none.
NOTES = ["CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md", ".github/*"]
PAGES = [*NOTES, "README.md", "docs/*"]
TESTS = ["tests/*"]
CODE = ["raftstore/*", "jepsen_like/*", "examples/*", "deploy/*"]


def check(name: str, purpose: str, script: str, needs: Sequence[str] = (), **options: Any) -> Step:
    """Return a step that runs in the copy of the project, with its environment in PATH."""
    return Step(name, purpose, f'{FUNCTIONS}cd "$source"\n{script}', needs=["install", *needs], **options)


def part(name: str, purpose: str, arguments: str = "", **options: Any) -> Step:
    """Return a step that runs one of the parts into which tests/plugins/parts.py divides the tests."""
    return check(name, purpose, f"tests --part {name} {arguments}", needs=["programs"], checks=[root], **options)


def compilation(name: str, purpose: str, optimization: int) -> Step:
    """Return a step that builds the compiled modules, and installs them into its folder."""
    script = f"""
    MYPYC_OPT_LEVEL={optimization} HATCH_BUILD_HOOK_ENABLE_MYPYC=1 pip install --quiet --no-deps --target "$out" .
    ! find . -name '*.so' | grep . # In the source tree they would shadow their sources.
    """
    return check(
        name,
        purpose,
        script,
        needs=["programs"],
        ignores=[*PAGES, *TESTS],
        is_reproducible=True,
        shares_machine=True,
        timeout_s=900,
    )


def digests(name: str, build: str) -> Step:
    """Return a step that compares the histories of the plain build with those of the compiled one in step `build`."""
    # These seeds use no `gather_ms` and no `upgrade` fault (jepsen_like/sim/plans/plan.py), because compiled modules
    # cannot be patched for those. All but 508 use small bounds. Compiled modules ignore those of Raft
    # (jepsen_like/sim/plans/bounds.py). 59 and 328 draw one of them, `snapshot_window_chunks`, which must therefore
    # have no effect on their runs.
    script = """
    digests() {
      for seed in 59 328 508 722; do
        python -m jepsen_like sim --seed $seed >"$out/$1.$seed" || { cat "$out/$1.$seed" >&2; exit 1; }
        grep -o 'digest .*' "$out/$1.$seed"
      done
    }
    digests plain >"$out/plain" &
    cd "$kept/$build"
    python -m raftstore --version | grep compiled
    digests compiled >"$out/compiled"
    wait $!
    diff "$out/plain" "$out/compiled"
    """
    return check(
        name,
        f"require the same histories from the {build} build",
        f"build={build}{script}",
        needs=[build],
        ignores=[*PAGES, *TESTS],
        shares_machine=True,
        timeout_s=900,
    )


INSTALL = Step(
    "install",
    "install the pinned dependencies into a new environment",
    FUNCTIONS
    + """
    "$python" -m venv "$out"
    "$out/bin/pip" install --quiet --upgrade pip setuptools
    "$out/bin/pip" install --quiet --editable "$source[test,lint,docs]"
    "$out/bin/pip" freeze --exclude-editable | tr _ . | tr . - >installed
    cut -d ' ' -f 1 "$constraints" | tr . - >pinned
    if grep --invert-match --ignore-case --line-regexp --fixed-strings --file pinned installed; then
      echo "These packages are not in .ci/constraints.txt. Run .ci/pin."
      exit 1
    fi
    """,
    ignores=[*PAGES, *TESTS, *CODE, "!raftstore/version.py"],
    is_reproducible=True,
    shares_machine=True,
    timeout_s=900,
)

PROGRAMS = Step(
    "programs",
    "install those of .ci/programs.txt that are missing",
    """
    missing() {
      grep '^[^#]' "$source/.ci/programs.txt" | while read -r program package _; do
        command -v "$program" >/dev/null || echo "$package"
      done
    }
    timeout 120 apt-get update -qq || true # The existing lists may be good enough.
    missing | DEBIAN_FRONTEND=noninteractive xargs --no-run-if-empty apt-get install -y -qq --no-install-recommends
    ! missing | sed 's/$/ could not be installed/' | grep .
    """,
    ignores=[*PAGES, *TESTS, *CODE],
    is_reproducible=True,
    shares_machine=True,
    timeout_s=1200,
)
