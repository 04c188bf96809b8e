"""Rules for the layout of the tests themselves."""

import re
from pathlib import Path

TESTS = Path(__file__).parent
IMPORT = re.compile(r"^ *(?:from [\w.]+ import (?:\([^)]*\)|.*)|import .*)", re.MULTILINE)


def test_no_file_imports_a_test_file():
    """Shared helpers belong in a rig module, and shared fixtures in a conftest.py."""
    files = list(TESTS.rglob("*.py"))
    test_modules = {file.stem for file in files if file.match("test_*.py")}
    offenders = [
        f"{file.relative_to(TESTS)}: {statement}"
        for file in files
        for statement in IMPORT.findall(file.read_text())
        if test_modules.intersection(re.findall(r"\w+", statement.partition("#")[0]))
    ]
    assert offenders == []
