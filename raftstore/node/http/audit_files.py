"""Serves a node's audit files exactly as they are on disk, and signs the latest chain head.

An auditor cannot trust a node's own verdict, so the node only serves bytes, and the caller parses and hashes them. That
also keeps the interpreter free for the node's event loop. One thread does the work here, one small job at a time, and
spends most of its time in system calls.

A request names a file, never a directory. Only regular files that are named like audit files are served. Symlinks are
not followed, because anyone who can write to a shared archive could otherwise read the node's private key.
"""

import asyncio
import errno
import os
import stat
import time
from collections import Counter
from collections.abc import Callable
from contextlib import closing, suppress
from functools import cached_property
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING

import orjson
from aiohttp import web

from raftstore.audit.archived import Span, older_than, overlaps, read_archived
from raftstore.audit.heads import NO_HEAD, sign_head
from raftstore.audit.lines import TIME_ENDS, compressed, first_of, is_compressed, layout_of, parse_line, position_of
from raftstore.audit.read import PIECE_BYTES, list_files, open_lines, with_archived
from raftstore.audit.verify import VerifyReport
from raftstore.errors import RaftstoreError, StorageError, Unavailable
from raftstore.node.http import values
from raftstore.node.http.answers import answer, invalid
from raftstore.node.http.bodies import AuditFilesJson, ErrorAnswer, InvalidAnswer, SignedHeadJson
from raftstore.node.http.roles import caller_of
from raftstore.node.http.routes import BYTES, ApiAnswer, Handlers, route
from raftstore.node.http.values import Argument, number_text
from raftstore.protocol.ops import NUMBER_MAX
from raftstore.system.disk import OsFile
from raftstore.system.threads import DaemonExecutor
from raftstore.transport.certs import READ
from raftstore.types import Reason

if TYPE_CHECKING:
    from raftstore.node.node import Node

FILES_LISTED_MAX = 40_000  # The API omits a node's older audit files from its list.
FILE_JOBS_MAX = 16  # requests waiting for the disk; further ones are refused with OVERLOADED
FILE_JOBS_OF_ONE_MAX = 4  # the same limit per certificate or local user
FILE_JOB_TIMEOUT_S = 10.0  # A request that waits longer for the disk is refused with OVERLOADED.
JOB_PAUSE_S = 0.001  # after each job, so that callers cannot keep the event loop busy with reads
# How many lines at the end of a file are parsed to find a chain head before the previous file is tried.
ENDS_TRIED_MAX = 16


class AuditFileHandlers(Handlers):
    """Handles requests for the audit files of one node."""

    def __init__(self, node: Node) -> None:
        self._config = node.config
        self._own = node.config.node(node.node_id)
        self._worker = DaemonExecutor("raftstore-audit-files")  # If the disk hangs, only these requests wait.
        self._jobs: Counter[str] = Counter()  # by caller name

    @cached_property  # because only the worker thread may wait for a disk
    def _archive(self) -> Path:
        return self._config.archive_of(self._own.id)

    def close(self) -> None:
        """Shut down the worker thread."""
        self._worker.shutdown()

    @route("listAuditFiles", "GET", "/v1/audit/files", READ, ApiAnswer(200, "File names and sizes.", AuditFilesJson))
    async def files(self, request: web.Request) -> web.Response:
        """List the audit files of this node.

        Archived files are included.
        """

        def job() -> web.Response:
            spans = _archived_from(self._own.audit_dir)
            own = _listed(self._own.audit_dir)  # before the archive, because files move from here to there
            paths = with_archived(own, list(filter(is_compressed, _listed(self._archive))))
            if len(paths) > FILES_LISTED_MAX:  # The omitted files are not missing.
                paths = paths[-FILES_LISTED_MAX:]
                spans = overlaps(spans, [(first_of(paths[0]), NUMBER_MAX)])
            archived = [list(span) for span in older_than(spans, own)[-FILES_LISTED_MAX:]]
            body = AuditFilesJson(files=_sizes(paths), archived=archived)
            return web.Response(body=orjson.dumps(body) + b"\n", content_type="application/json")

        return await self._do(request, job)

    @route(
        "readAuditFile",
        "GET",
        "/v1/audit/files/{name}",
        READ,
        ApiAnswer(200, f"Up to {PIECE_BYTES >> 10} KiB of the file, as stored on disk.", media_type=BYTES),
        in_path={
            "name": Argument(
                values.AUDIT_FILE_PART, "A name from the list.", True, example="audit-0000000000000001.jsonl"
            )
        },
        takes={"offset": Argument(number_text(0), "The byte offset to start reading at.", default=0)},
        errors=(ApiAnswer(404, "No such file. It may have just been archived or deleted.", InvalidAnswer),),
    )
    async def piece(self, request: web.Request, name: str, offset: int) -> web.Response:
        """Read part of an audit file.

        A name from the list stays valid if the node compresses that file.
        """

        def job() -> web.Response:
            try:
                return web.Response(body=self._piece(name, offset), content_type=BYTES)
            except FileNotFoundError:
                return invalid("name", f"{name} was not found; it may have just been archived or deleted", 404)

        return await self._do(request, job)

    @route("getAuditHead", "GET", "/v1/audit/head", READ, ApiAnswer(200, "The signed head.", SignedHeadJson))
    async def head(self, request: web.Request) -> web.Response:
        """Get the node's latest chain head, with its signature.

        This is the latest head in the files. The caller cannot influence what is signed.
        """
        return await self._do(request, lambda: answer(SignedHeadJson(signed=sign_head(self._end(), self._own))))

    async def _do(self, request: web.Request, job: Callable[[], web.Response]) -> web.Response:
        user = caller_of(request).user.name
        if self._jobs.total() >= FILE_JOBS_MAX or self._jobs[user] >= FILE_JOBS_OF_ONE_MAX:
            problem = f"{self._jobs[user]} audit file requests are pending for {user}, {self._jobs.total()} in total"
            raise Unavailable(Reason.OVERLOADED, f"{problem}; try again later")
        self._jobs += Counter([user])
        running = asyncio.get_running_loop().run_in_executor(self._worker, _paced, job)
        running.add_done_callback(lambda _: self._forget(user))  # A job keeps its slot while the disk hangs.
        await asyncio.wait({running}, timeout=FILE_JOB_TIMEOUT_S)
        if not running.done():
            raise Unavailable(Reason.OVERLOADED, f"the audit files were not read within {FILE_JOB_TIMEOUT_S:g} s")
        return running.result()

    def _forget(self, user: str) -> None:
        self._jobs -= Counter([user])

    def _piece(self, name: str, offset: int) -> bytes:
        path = self._own.audit_dir / name
        if not is_compressed(path):
            with open_lines(path, _RegularFiles()) as file:
                file.seek(offset)
                return file.read(PIECE_BYTES)
        with suppress(FileNotFoundError):
            return _read(path, offset)
        return _read(self._archive / name, offset)

    def _end(self) -> VerifyReport:
        """Find the end of the trail. If the newest file has no complete batch yet, use the previous one."""
        for path in islice(filter(_may_be_written, reversed(_listed(self._own.audit_dir))), 2):
            with open_lines(path, _RegularFiles()) as file:
                layout = layout_of(path, file.readline(PIECE_BYTES))
                file.seek(max(0, file.seek(0, os.SEEK_END) - PIECE_BYTES))
                lines = file.read(PIECE_BYTES).splitlines(keepends=True)
            if layout is None:
                continue
            for line in islice((line for line in reversed(lines) if not line.endswith(TIME_ENDS)), ENDS_TRIED_MAX):
                if end := position_of(parse_line(line, layout) or {}):
                    return VerifyReport([path], self._own.id, self._config.cluster, last=end.number, head=end.head)
        raise StorageError(f"{self._own.audit_dir}: {NO_HEAD}")


def _paced(job: Callable[[], web.Response]) -> web.Response:
    """Run a job, then pause. A problem with the node's files or key becomes an error response."""
    try:
        return job()
    except (OSError, RaftstoreError) as problem:
        return answer(ErrorAnswer(outcome="error", problem=str(problem)), 500)
    finally:
        time.sleep(JOB_PAUSE_S)


def _listed(directory: Path) -> list[Path]:
    try:
        return list_files(directory)
    except FileNotFoundError:
        return []


def _archived_from(directory: Path) -> list[Span]:
    try:
        return read_archived(directory)
    except FileNotFoundError:
        return []


def _may_be_written(path: Path) -> bool:
    return not is_compressed(path) and path.is_file(follow_symlinks=False)


def _sizes(paths: list[Path]) -> dict[str, int]:
    """Return the sizes of the regular files by name, newest first."""
    sizes = {}
    for path in reversed(paths):
        for name in (path, compressed(path)):
            with suppress(FileNotFoundError):  # It has just been compressed, archived or deleted.
                status = name.lstat()
                if stat.S_ISREG(status.st_mode):
                    sizes[name.name] = status.st_size
                break
    return sizes


class _RegularFiles:
    """A `Source` that opens only regular files."""

    def open(self, path: str, *, read_only: bool) -> OsFile:
        file = OsFile(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK))  # A pipe would block otherwise.
        if not stat.S_ISREG(os.fstat(file.fileno()).st_mode):
            file.close()
            raise OSError(errno.EINVAL, "not a regular file", path)
        return file


def _read(path: Path, offset: int) -> bytes:
    with closing(_RegularFiles().open(str(path), read_only=True)) as file:
        return file.pread(PIECE_BYTES, offset)
