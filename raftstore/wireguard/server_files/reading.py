"""Reads a WireGuard server's file, and detects from its contents which program it was written for."""

import re
from itertools import islice
from pathlib import Path
from typing import IO

from raftstore.errors import ConfigError
from raftstore.system.file_kinds import SQLITE, WIREGUARD_CONF, WrongKindError, other_kind
from raftstore.system.text_files import (
    SAVE_AS_UTF_8,
    expanded,
    read_file,
    read_named,
    refuse_undecodable,
    with_plain_spaces,
)
from raftstore.wireguard.clients.entry import printable
from raftstore.wireguard.clients.keys import KeyKind, read_key
from raftstore.wireguard.server_files.foreign import FOR_SQLITE, refuse_foreign
from raftstore.wireguard.server_files.hiding import holds_key
from raftstore.wireguard.server_files.model import LineError, Server, too_many
from raftstore.wireguard.server_files.networkd import drop_ins_of, is_netdev, read_netdev
from raftstore.wireguard.server_files.peer_names import give_names
from raftstore.wireguard.server_files.wg_easy import read_wg_easy
from raftstore.wireguard.server_files.wg_quick import read_wg_quick

# A larger file for `wireguard import` or `init --from` raises ConfigError. That is 1 KiB for each entry that the shared
# table can hold.
SERVER_FILE_BYTES_MAX = 16 * 2**20
# Memory use and parse time depend more on these than on the size in bytes.
SERVER_FILE_LINES_MAX = 500_000
SERVER_FILE_WORDS_MAX = 1_500_000  # A file with more words is rejected.

_WORD = re.compile(r"[\[{]|[^\s,;&|\[{]+")

File = Path | str | IO[bytes]  # a path, or an open file such as standard input


def read_server_file(file: File) -> Server:
    """Parse the file. On an error, raises ConfigError, which names the line and never shows a key."""
    try:
        source, text = read_named(file, SERVER_FILE_BYTES_MAX)
    except WrongKindError as wrong:
        if wrong.kind is SQLITE:
            raise ConfigError(f"{wrong.source}: {FOR_SQLITE}") from None
        raise
    text = with_plain_spaces(text)
    try:
        _check_size(text)
        refuse_foreign(text)
        if text.lstrip().startswith("{"):
            refuse_undecodable(text, source)  # JSON has no comments.
            server = read_wg_easy(text)
        elif is_netdev(text):
            server = read_netdev(text, _read_drop_ins(file, text) if isinstance(file, (str, Path)) else {})
        else:
            server = read_wg_quick(text, Path(source).stem)
        _refuse_undecodable_names(server)
    except LineError as problem:
        raise ConfigError(other_kind(text, source, WIREGUARD_CONF) or f"{source}: {problem}") from None
    server.source = source
    server.addresses = list(dict.fromkeys(server.addresses))
    server.notes.sort(key=lambda note: note.line)
    give_names(server.peers)
    return server


def read_key_file(file: File, kind: KeyKind = "private") -> str:
    """Like `read_key`, but for a file that was named on the command line."""
    if isinstance(file, (str, Path)) and str(file).endswith("=") and holds_key(str(file)):
        raise ConfigError("this is a key, not a file name. Put it in a file that only you can read.")
    return read_key(file, kind)


def _read_drop_ins(file: Path | str, text: str) -> dict[str, str]:
    """Return the drop-ins' contents by name. The file size limits apply to all of them together with `text`."""
    drop_ins = {}
    size = len(text)
    try:
        for path in drop_ins_of(expanded(file)):
            more = with_plain_spaces(read_file(path, SERVER_FILE_BYTES_MAX))
            drop_ins[printable(f"{path.parent.name}/{path.name}")] = more
            size += len(more)
            if size > SERVER_FILE_BYTES_MAX:
                raise too_many(None, SERVER_FILE_BYTES_MAX, "bytes with its drop-ins")
    except OSError as problem:
        cause = (
            f"{problem.filename} belongs to this device and may contain peers, but cannot be read: {problem.strerror}."
        )
        raise LineError(None, cause) from None
    _check_size("".join([text, *drop_ins.values()]))
    return drop_ins


def _refuse_undecodable_names(server: Server) -> None:
    if peer := next((peer for peer in server.peers if peer.has_undecodable_comment), None):
        cause = "a comment on this peer is not UTF-8, and may have its name, its expiry date or its access list."
        raise LineError(peer.line, f"{cause} {SAVE_AS_UTF_8}")


def _check_size(text: str) -> None:
    if text.count("\n") > SERVER_FILE_LINES_MAX:
        raise too_many(None, SERVER_FILE_LINES_MAX, "lines")
    if any(islice(_WORD.finditer(text), SERVER_FILE_WORDS_MAX, None)):
        raise too_many(None, SERVER_FILE_WORDS_MAX, "words")
