"""Distinguishes an inexact copy of an audit file from a damaged one.

Neither proves anything, so both fail verification. But the first calls for a new copy, and the second for an
investigation.
"""

import codecs
from pathlib import Path

from raftstore.audit.lines import file_name, first_of, layout_of, parse_line
from raftstore.system.file_kinds import AUDIT_FILE, TEXT, as_argument, kind_of, mismatch

_UNDO_CONVERSION = r"perl -pi -e 's/^\xEF\xBB\xBF//; s/\r+$//'"  # The options of sed differ between systems.


def why_no_audit_file(path: Path, head: bytes) -> str | None:
    """Return what kind of file starts with these bytes, or None if it is an audit file, intact or damaged."""
    kind = kind_of(head)
    has_audit_name = first_of(path) >= 0
    if kind is None or (kind is TEXT and has_audit_name):  # That is what a damaged header looks like.
        return None if has_audit_name else "this is not an audit file. Their names have the form audit-NUMBER.jsonl."
    if kind is not AUDIT_FILE:
        return mismatch(kind, AUDIT_FILE, str(path))
    line = head.partition(b"\n")[0]
    header = line.removeprefix(codecs.BOM_UTF8).rstrip(b"\r") + b"\n"
    if layout_of(path, header) is None:
        return None
    signs = {"a byte order mark": line.startswith(codecs.BOM_UTF8), "CRLF line endings": line.endswith(b"\r")}
    if changes := " and ".join(change for change, is_there in signs.items() if is_there):
        undo = (
            "." if path.suffix == ".gz" else f", or convert it back with: {_UNDO_CONVERSION} {as_argument(str(path))}"
        )
        return f"this copy has {changes}, which no node writes. Copy it again in binary mode{undo}"
    first = (parse_line(header) or {}).get("first")
    if not has_audit_name and type(first) is int:
        return f"this audit file was renamed. Rename it to {file_name(first)}{'.gz' if path.suffix == '.gz' else ''}."
    return None
