"""Checks that the API reference takes its signatures from the code."""

import re
import runpy
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
PAGES = sorted(ROOT.glob("docs/**/*.md"))


def test_no_signature_is_typed_by_hand() -> None:
    """A typed one misses the next new argument. Empty parentheses mark a class that users do not construct."""
    typed = re.compile(r"\.\. (?:auto\w+|py:\w+):: [\w.]+\(.+\)")
    assert [found for page in PAGES for found in typed.findall(page.read_text())] == []


@pytest.mark.parametrize(
    ("name", "signature", "shown"),
    [
        ("raftstore.Gateway", "(node, *, gate=Gate.open, _mode=Mode)", "(node, *, gate=Gate.open)"),
        ("raftstore.manage.load_backup", "(file, disk=DISK)", "(file)"),
        ("raftstore.other", "(file, disk=DISK)", "(file, disk=DISK)"),
    ],
)
def test_a_printed_signature_omits_only_hidden_arguments(name: str, signature: str, shown: str) -> None:
    pytest.importorskip("sphinx", reason="install the extra `docs` to run this test")
    extension = runpy.run_path(str(ROOT / "docs/extensions/signatures.py"))
    assert extension["without_hidden"](name, signature) == shown
