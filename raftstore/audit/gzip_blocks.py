"""The format of a compressed audit file: gzip, in independent blocks, so that a reader can seek.

Each block is a gzip member (RFC 1952), and `zcat` reads the file like any other. A member's header has an extra field
with its own size and that of its content. A reader hops from header to header, and decompresses only the block that it
needs. A gzip file without these fields counts as one block.

The format is gzip because every Python has it. Some are built without zstd.
"""

import errno
import gzip
import io
import os
import struct
import zlib
from bisect import bisect_right
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

from raftstore.system.disk import ReadOnlyFile, SequentialReader

# The signature, deflate, the flag FEXTRA, no time, an unknown system, and an extra field of 12 bytes: "RA" and 8 bytes.
_HEADER_START = b"\x1f\x8b\x08\x04\0\0\0\0\0\xff\x0c\0RA\x08\0"
_TWO_WORDS = struct.Struct("<II")  # the sizes in the extra field, or the checksum and the size in the trailer
_HEADER_BYTES = len(_HEADER_START) + _TWO_WORDS.size
_EFFORT = 3  # zlib's default of 6 takes twice the CPU time from the node, and saves only an eighth of the space.


class DamagedFileError(OSError):
    """An audit file is too damaged to be read to the end."""


class _Start(NamedTuple):
    """Where a block starts."""

    in_content: int
    in_file: int


def compress_block(content: bytes) -> bytes:
    """Return one block of a compressed file. Other threads run meanwhile."""
    body = zlib.compress(content, _EFFORT, -zlib.MAX_WBITS) + _TWO_WORDS.pack(zlib.crc32(content), len(content))
    return _HEADER_START + _TWO_WORDS.pack(_HEADER_BYTES + len(body), len(content)) + body


def has_blocks(file: ReadOnlyFile) -> bool:
    """Return whether a file has this format, rather than that of another compressor."""
    return file.pread(len(_HEADER_START), 0) == _HEADER_START


class Decompressed(io.RawIOBase):
    """The content of a gzip file. If that is damaged, reading and seeking raise DamagedFileError.

    This does not subclass `GzipFile`, because which of its methods a reader calls depends on the Python version.
    """

    def __init__(self, path: Path, file: ReadOnlyFile) -> None:
        self._path = path
        self._file = file
        self._packed = SequentialReader(file)
        self._begin_at(_Start(0, 0))

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        with self._naming_damage():
            return self._content.readinto(buffer)

    def tell(self) -> int:
        return self._start.in_content + self._content.tell()

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        with self._naming_damage():
            if whence == os.SEEK_END:
                self._begin_at(self._starts[-1])
                self._content.seek(0, os.SEEK_END)
            target = offset if whence == os.SEEK_SET else self.tell() + offset
            start = self._starts[bisect_right(self._starts, target, key=lambda start: start.in_content) - 1]
            if not start.in_content <= self.tell() <= target:
                self._begin_at(start)
            self._content.seek(target - self._start.in_content)  # only forward, or it would rewind the whole file
        return self.tell()

    def close(self) -> None:
        self._content.close()
        self._packed.close()
        super().close()

    def _begin_at(self, start: _Start) -> None:
        self._start = start
        self._packed.seek(start.in_file)
        self._content = gzip.GzipFile(fileobj=self._packed, mode="rb")

    @cached_property
    def _starts(self) -> list[_Start]:
        starts = []
        start = _Start(0, 0)
        while len(header := self._file.pread(_HEADER_BYTES, start.in_file)) == _HEADER_BYTES:
            starts.append(start)
            size, content_size = _TWO_WORDS.unpack_from(header, len(_HEADER_START))
            if not header.startswith(_HEADER_START) or size < _HEADER_BYTES:
                break
            start = _Start(start.in_content + content_size, start.in_file + size)
        return starts or [start]

    @contextmanager
    def _naming_damage(self) -> Iterator[None]:
        try:
            yield
        except (EOFError, zlib.error, gzip.BadGzipFile) as problem:
            raise DamagedFileError(errno.EIO, f"this compressed file is damaged ({problem})", str(self._path)) from None
