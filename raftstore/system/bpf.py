"""eBPF support for gateways: a small assembler, and the bpf() system call for maps, programs, links and pins.

The programs are written in a small assembly language. A line has an optional label with a colon, an instruction with
its operands, and an optional comment after `#`. `ldb`, `ldh` and `ldw` load 1, 2 or 4 bytes of the packet into r0. If
the packet is too short for that, the program returns 0, which makes a `tc` filter pass the packet and a socket filter
drop it. So a filter that forbids something must check the length first. A name that ends in x has a register as its
last operand.
"""

import contextlib
import ctypes
import errno
import mmap
import os
import platform
import re
import resource
import socket
import struct
import sys
import weakref
from collections.abc import Iterator, Mapping
from itertools import takewhile

from raftstore.system.platform import require_linux
from raftstore.system.programs import CommandError
from raftstore.system.shell import quoted

INSTRUCTION_BYTES = 8
NO_MAP = -1  # in place of a descriptor, for numbers that the kernel need not see
TCX_HOOKS = {"ingress": 46, "egress": 47}  # BPF_TCX_INGRESS and BPF_TCX_EGRESS
TCX_PROGRAMS_MAX = 64  # The kernel allows no more on one hook.

_LIBC = ctypes.CDLL(None, use_errno=True)
_SYSCALL_NUMBERS = {"x86_64": 321, "aarch64": 280}

# The names and values are from <linux/bpf.h> and <linux/magic.h>.
_BPF_MAP_CREATE = 0
_BPF_MAP_UPDATE_ELEM = 2
_BPF_MAP_DELETE_ELEM = 3
_BPF_PROG_LOAD = 5
_BPF_OBJ_PIN = 6
_BPF_OBJ_GET = 7
_BPF_OBJ_GET_INFO_BY_FD = 15
_BPF_PROG_QUERY = 16
_BPF_MAP_LOOKUP_AND_DELETE_BATCH = 25
_BPF_MAP_UPDATE_BATCH = 26
_BPF_LINK_CREATE = 28
_BPF_LINK_UPDATE = 29
_BPF_LINK_DETACH = 34
_BPF_MAP_TYPE_HASH = 1
_BPF_MAP_TYPE_ARRAY = 2
_BPF_MAP_TYPE_LRU_HASH = 9
_BPF_MAP_TYPE_LPM_TRIE = 11
_BPF_PROG_TYPE_SOCKET_FILTER = 1
_BPF_PROG_TYPE_SCHED_CLS = 3
_BPF_F_NO_PREALLOC = 1
_BPF_F_BEFORE = 1 << 3
_BPF_F_MMAPABLE = 1 << 10
_BPF_FS_MAGIC = 0xCAFE4A11
_SO_ATTACH_BPF = 50  # from <asm/socket.h>

# The opcodes are from https://docs.kernel.org/bpf/standardization/instruction-set.html
_OPCODES = {
    # arithmetic
    "mov": 0xB7,
    "movx": 0xBF,
    "add": 0x07,
    "addx": 0x0F,
    "mul": 0x27,
    "and": 0x57,
    "and32": 0x54,
    "lsh": 0x67,
    "swap": 0xDC,  # to network byte order
    # jumps
    "call": 0x85,
    "exit": 0x95,
    "ja": 0x05,
    "jeq": 0x15,
    "jeqx": 0x1D,
    "jne": 0x55,
    "jne32": 0x56,
    "jlt": 0xA5,
    "jltx": 0xAD,
    "jsge": 0x75,
    # the two halves of the instruction that loads an address
    "address": 0x18,
    "address2": 0x00,
    # loads from the packet
    "ldb": 0x30,
    "ldh": 0x28,
    "ldw": 0x20,
    "ldbx": 0x50,
    "ldhx": 0x48,
    "ldwx": 0x40,
    # loads from memory
    "read4": 0x61,
    "read8": 0x79,
    # stores into memory
    "write4x": 0x63,
    "write8x": 0x7B,
    "atomic_add8x": 0xDB,
}

# Fragments shared by several programs. `ETHER_TYPES` has values for their placeholders.
ETHER_TYPES = {"ipv4": socket.htons(0x0800), "ipv6": socket.htons(0x86DD), "arp": socket.htons(0x0806)}
BEGIN = """
        movx r6 r1                  # The instructions that load from the packet expect it in r6.
        read4 r0 r6 +16             # r0 = the protocol of the packet, which is IP even if there is a VLAN tag
"""
# Follows `BEGIN`, and continues only for packets of `{protocol}` that have ports. The others jump to the label `pass`.
# `{ip}` is the offset of the IP header.
MATCH_PROTOCOL = """
        jeq r0 {ipv4} v4
        jne r0 {ipv6} pass
        mov r7 {ip}+40              # r7 = where the ports begin
        ldb {ip}+6
        jne r0 44 known             # This is not a fragment, so r0 is the protocol.
        ldh {ip}+42
        and r0 0xfff8
        jne r0 0 pass               # Only the first fragment has ports. The others are useless without it.
        add r7 8
        ldb {ip}+40
        ja known
v4:     ldb {ip}
        and r0 15
        lsh r0 2                    # the length of the header with its options
        movx r7 r0
        add r7 {ip}
        ldh {ip}+6
        and r0 0x1fff
        jne r0 0 pass               # This is a later fragment, too.
        ldb {ip}+9
known:  jne r0 {protocol} pass
"""
# The same for packets that have `{port}` as their source (`{side}` is 0) or destination (2).
MATCH_PORT = f"""{MATCH_PROTOCOL}
        ldhx r0 r7 {{side}}
        jne r0 {{port}} pass
"""


class GateError(CommandError):
    """The gate cannot work here. The message says what is missing and what to do."""


class BpfDeniedError(GateError):
    """This process may not use BPF."""


class ConfinedError(BpfDeniedError):
    """This process may use BPF, but AppArmor keeps it from writing to the bpffs."""


class _RefusedError(GateError):
    """The kernel rejected a call with this errno."""

    code = 0


# -- the assembler -----------------------------------------------------------------------------------------------------


def assemble(text: str) -> bytes:
    """Translate a program into eBPF bytecode."""
    lines: list[list[str]] = []
    labels: dict[str, int] = {}
    for line in text.splitlines():
        without_comment = line.partition("#")[0]
        label, colon, instruction = without_comment.rpartition(":")
        if colon:
            labels[label.strip()] = len(lines)
        if instruction.split():
            lines.append(instruction.split())
    return b"".join(_encode(name, operands, at, labels) for at, (name, *operands) in enumerate(lines))


def _encode(name: str, operands: list[str], at: int, labels: dict[str, int]) -> bytes:
    """Encode the instruction number `at`. Each operand is a label, a register, an offset (+n) or a sum of numbers.

    An offset may be negative (+-n), as those on the stack are.
    """
    registers = []
    offset = 0
    immediate = 0
    for word in operands:
        if word in labels:
            offset = labels[word] - at - 1
        elif word.startswith("r"):
            registers.append(int(word[1:]))
        elif word.startswith("+"):
            offset = int(word[1:])
        else:
            immediate = sum(int(part, 0) for part in word.split("+"))
    destination = registers[0] if registers else 0
    source = registers[1] if len(registers) > 1 else 0
    return struct.pack("<BBhI", _OPCODES[name], destination | source << 4, offset, immediate & 0xFFFFFFFF)


# -- the kernel --------------------------------------------------------------------------------------------------------


def check_bpffs(bpffs: str) -> None:
    """Raise GateError unless the BPF file system is mounted at this path."""
    require_linux()
    about = ctypes.create_string_buffer(256)
    if _LIBC.statfs(os.fsencode(bpffs), about) or int.from_bytes(about.raw[:4], "little") != _BPF_FS_MAGIC:
        raise GateError(
            f"{bpffs} is not a bpffs; run `mount -t bpf bpf {quoted(bpffs)}` on the host, which needs a kernel "
            "with BPF. A container must share that mount, because the gate's links would end with one of its own"
        )


def create_map(value_bytes: int) -> int:
    """Create a memory-mappable map with one value, and return its descriptor."""
    key_bytes = 4
    entries = 1
    return _bpf(_BPF_MAP_CREATE, "=IIIII", _BPF_MAP_TYPE_ARRAY, key_bytes, value_bytes, entries, _BPF_F_MMAPABLE)


def mapped_numbers(descriptor: int, count: int) -> list[ctypes.c_uint64]:
    """Return the first integers in a `create_map` map. The kernel sees writes to `value` immediately and atomically.

    With `NO_MAP` they are in anonymous memory, and start at 0.
    """
    page = mmap.mmap(descriptor, mmap.PAGESIZE)
    return [ctypes.c_uint64.from_buffer(page, at * ctypes.sizeof(ctypes.c_uint64)) for at in range(count)]


def create_cache(key_bytes: int, value_bytes: int, entries: int) -> int:
    """Create an LRU hash map, and return its descriptor."""
    return _bpf(_BPF_MAP_CREATE, "=IIIII", _BPF_MAP_TYPE_LRU_HASH, key_bytes, value_bytes, entries, 0)


def create_set(key_bytes: int, entries: int) -> int:
    """Create a hash map in which only the keys matter, and return its descriptor."""
    value_bytes = 1
    return _bpf(_BPF_MAP_CREATE, "=IIIII", _BPF_MAP_TYPE_HASH, key_bytes, value_bytes, entries, _BPF_F_NO_PREALLOC)


def add_to_set(descriptor: int, key: bytes) -> None:
    """Add a key to a map from `create_set`."""
    value = ctypes.create_string_buffer(1)
    _bpf(_BPF_MAP_UPDATE_ELEM, "=I4xQQQ", descriptor, ctypes.create_string_buffer(key), value, 0)


def remove_from_set(descriptor: int, key: bytes) -> None:
    """Remove a key that `add_to_set` has added."""
    _bpf(_BPF_MAP_DELETE_ELEM, "=I4xQ", descriptor, ctypes.create_string_buffer(key))


class Map:
    """A map with keys and values of fixed sizes. Its descriptor is open for as long as this object lives."""

    def __init__(
        self, key_bytes: int, value_bytes: int, size: int, *, kind: int = _BPF_MAP_TYPE_HASH, flags: int = 0
    ) -> None:
        self.descriptor = _bpf(_BPF_MAP_CREATE, "=IIIII", kind, key_bytes, value_bytes, size, flags)
        weakref.finalize(self, os.close, self.descriptor)
        self._key_bytes = key_bytes
        self._value_bytes = value_bytes
        self._size = size

    @classmethod
    def of_keys(cls, entries: Mapping[bytes, bytes]) -> Map:
        """Return a hash map with these entries, of which there must be at least one."""
        made = cls(*_sizes(entries))
        keys, values = (ctypes.create_string_buffer(b"".join(part)) for part in (entries, entries.values()))
        _bpf(_BPF_MAP_UPDATE_BATCH, "=16xQQII16x", keys, values, len(entries), made.descriptor)
        return made

    @classmethod
    def of_prefixes(cls, entries: Mapping[bytes, bytes]) -> Map:
        """Return a map that finds the longest prefix. A key is its length in bits, as four bytes, and then the bits."""
        made = cls(*_sizes(entries), kind=_BPF_MAP_TYPE_LPM_TRIE, flags=_BPF_F_NO_PREALLOC)
        for entry in entries.items():  # Such a map takes batches only since Linux 5.13.
            _bpf(_BPF_MAP_UPDATE_ELEM, "=I4xQQQ", made.descriptor, *map(ctypes.create_string_buffer, entry), 0)
        return made

    def take_all(self) -> list[tuple[bytes, bytes]]:
        """Remove the entries of a hash map, and return them. No key may consist only of zeros."""
        position = ctypes.create_string_buffer(8)
        keys = ctypes.create_string_buffer(self._key_bytes * self._size)
        values = ctypes.create_string_buffer(self._value_bytes * self._size)
        with contextlib.suppress(FileNotFoundError):  # That is how the kernel says that it has reached the end.
            _bpf(_BPF_MAP_LOOKUP_AND_DELETE_BATCH, "=8xQQQII16x", position, keys, values, self._size, self.descriptor)
        entries = zip(_pieces(keys, self._key_bytes), _pieces(values, self._value_bytes), strict=True)
        return list(takewhile(lambda entry: any(entry[0]), entries))


def _sizes(entries: Mapping[bytes, bytes]) -> tuple[int, int, int]:
    key, value = next(iter(entries.items()))
    return len(key), len(value), len(entries)


def _pieces(buffer: ctypes.Array[ctypes.c_char], size: int) -> Iterator[bytes]:
    return (piece for (piece,) in struct.iter_unpack(f"{size}s", buffer))


def load_filter(code: bytes) -> int:
    """Load a program that `tc` or a tcx link can attach to a device, and return its descriptor."""
    return _load(_BPF_PROG_TYPE_SCHED_CLS, code)


def filter_socket(receiver: socket.socket, code: bytes) -> None:
    """Attach a socket filter. The program returns how many bytes of each packet the socket receives."""
    program = _load(_BPF_PROG_TYPE_SOCKET_FILTER, code)
    try:
        receiver.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_BPF, program)
    finally:
        os.close(program)


def _load(kind: int, code: bytes) -> int:
    instructions = ctypes.create_string_buffer(code)
    licence = ctypes.create_string_buffer(b"Apache-2.0")
    count = len(code) // INSTRUCTION_BYTES
    return _bpf(_BPF_PROG_LOAD, "=IIQQIIQII", kind, count, instructions, licence, 0, 0, 0, 0, 0)


def pin(descriptor: int, path: str) -> None:
    """Pin a program, a map or a link in the bpffs."""
    _bpf(_BPF_OBJ_PIN, "=QII", ctypes.create_string_buffer(os.fsencode(path)), descriptor, 0)


@contextlib.contextmanager
def pinned_filter(code: bytes, path: str) -> Iterator[None]:
    """Load a program, and pin it at this path while the block hands it to `tc`."""
    descriptor = load_filter(code)
    try:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(path)  # A previous process may have crashed within the block.
        pin(descriptor, path)
    finally:
        os.close(descriptor)
    try:
        yield
    finally:
        os.unlink(path)


def open_pinned(path: str) -> int:
    """Return a descriptor for the object pinned at this path. Raises FileNotFoundError if there is none."""
    return _bpf(_BPF_OBJ_GET, "=QII", ctypes.create_string_buffer(os.fsencode(path)), 0, 0)


def query_tcx(device_number: int, direction: str) -> list[int] | None:
    """Return the ids of a device's tcx programs in execution order, or None if the kernel lacks tcx."""
    ids = ctypes.create_string_buffer(4 * TCX_PROGRAMS_MAX)
    try:
        # The kernel writes into the padding regardless of the stated request size.
        _bpf(_BPF_PROG_QUERY, "=II8xQI36x", device_number, TCX_HOOKS[direction], ids, TCX_PROGRAMS_MAX)
    except _RefusedError as refusal:
        if refusal.code == errno.EINVAL:
            return None
        if refusal.code != errno.ENODEV:
            raise
    return [program_id for program_id in struct.unpack(f"={TCX_PROGRAMS_MAX}I", ids.raw) if program_id]


def link_first(program: int, device_number: int, direction: str) -> int:
    """Attach a program before all other tcx programs of a device, and return the descriptor of the link."""
    try:
        return _bpf(_BPF_LINK_CREATE, "=IIII", program, device_number, TCX_HOOKS[direction], _BPF_F_BEFORE)
    except _RefusedError as refusal:
        why = "the device has too many" if refusal.code == errno.ERANGE else os.strerror(refusal.code)
        raise GateError(f"the kernel refuses another tcx program ({why})") from None


def update_link(link: int, program: int) -> None:
    """Atomically replace a link's program."""
    _bpf(_BPF_LINK_UPDATE, "=II", link, program)


def detach_link(link: int) -> None:
    """Detach a link from its device. Does nothing if it is already detached."""
    _bpf(_BPF_LINK_DETACH, "=I", link)


def linked_program(link: int) -> int | None:
    """Return the id of a tcx link's program, or None if the link is detached."""
    layout = struct.Struct("=8xI4xI")  # the beginning of `struct bpf_link_info`
    info = ctypes.create_string_buffer(layout.size)
    _bpf(_BPF_OBJ_GET_INFO_BY_FD, "=IIQ", link, layout.size, info)
    program_id, device_number = layout.unpack(info.raw)
    return program_id if device_number else None


def _bpf(command: int, layout: str, *fields: int | ctypes.Array[ctypes.c_char]) -> int:
    """Call bpf(). A buffer among the fields is passed by address."""
    number = _syscall_number()
    packed = struct.pack(layout, *(field if isinstance(field, int) else ctypes.addressof(field) for field in fields))
    request = ctypes.create_string_buffer(packed, len(packed))  # Some commands write into it.
    arguments = (ctypes.c_long(number), ctypes.c_long(command), request, ctypes.c_long(len(request)))
    result: int = _LIBC.syscall(*arguments)
    if result < 0 and ctypes.get_errno() == errno.EPERM and _counts_as_locked_memory():
        _raise_locked_memory_limit()
        result = _LIBC.syscall(*arguments)
    if result >= 0:
        return result
    code = ctypes.get_errno()
    if code == errno.ENOENT:
        raise FileNotFoundError
    if code in (errno.EPERM, errno.EACCES):
        advice = (
            "run it as root outside of user namespaces, or with CAP_BPF and CAP_NET_ADMIN and write access to the bpffs"
        )
        raise BpfDeniedError(f"this process is not allowed to use BPF; {advice}{locked_memory_advice()}")
    refusal = _RefusedError(f"the kernel refuses eBPF ({os.strerror(code)}); it must be Linux 5.8 or later, with BPF")
    refusal.code = code
    raise refusal


def _syscall_number() -> int:
    """Return the syscall number of bpf(). `platform.machine` reports the kernel's architecture, not Python's."""
    require_linux()
    machine = platform.machine()
    if machine not in _SYSCALL_NUMBERS:
        raise GateError(f"the eBPF programs run on x86_64 and aarch64 only, and this machine is {machine}")
    if sys.maxsize < 2**32:
        raise GateError(f"the eBPF programs need a 64-bit Python, but {sys.executable} is 32-bit")
    return _SYSCALL_NUMBERS[machine]


def _counts_as_locked_memory() -> bool:
    """Return whether this kernel charges maps and programs to RLIMIT_MEMLOCK, and fails with EPERM when over it."""
    version = re.match(r"(\d+)\.(\d+)", platform.release())
    return version is not None and (int(version[1]), int(version[2])) < (5, 11)


def _raise_locked_memory_limit() -> None:
    """Remove this process's limit, or raise it as far as possible without CAP_SYS_RESOURCE."""
    _, hard = resource.getrlimit(resource.RLIMIT_MEMLOCK)
    for limit in (hard, resource.RLIM_INFINITY):
        with contextlib.suppress(ValueError, OSError):  # `locked_memory_advice` reports a limit that remains.
            resource.setrlimit(resource.RLIMIT_MEMLOCK, (limit, limit))


def locked_memory_advice() -> str:
    """Return extra advice for a permission error, if the locked memory limit may have caused it."""
    limit, _ = resource.getrlimit(resource.RLIMIT_MEMLOCK)
    if limit == resource.RLIM_INFINITY or not _counts_as_locked_memory():
        return ""
    return (
        f"; before Linux 5.11, also lift its limit of {limit // 1024} KiB of locked memory "
        "(`ulimit -l unlimited`, or `--ulimit memlock=-1` for a container)"
    )
