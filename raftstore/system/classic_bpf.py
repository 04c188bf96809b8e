"""Compiles packet-matching rules into classic BPF, which does not need eBPF privileges.

A classic BPF program returns 0 if it reads past the end of a packet, so each rule checks the length first.
"""

import ctypes
import socket
import struct
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

_LOAD = {4: 0x20, 2: 0x28, 1: 0x30}  # by the number of bytes
_LOAD_LENGTH = 0x80
_LOAD_NUMBER = 0x00
_LOAD_NUMBER_INTO_X = 0x01
_LOAD_BEHIND_X = 0x40
_COPY_TO_X = 0x07
_FIND_ATTRIBUTE = 0xFFFF_F00C  # SKF_AD_NLATTR. Loading from it yields the offset of a netlink attribute, or 0.
_ATTRIBUTE_HEADER_BYTES = 4
_AND = 0x54
_JUMP = 0x05
_IF_EQUAL = 0x15
_IF_AT_LEAST = 0x35
_RETURN = 0x06
_SO_ATTACH_FILTER = 26


class Bytes(NamedTuple):
    """A test: the packet has `value` at `offset`. With a mask, `value` has one or two bytes."""

    offset: int
    value: bytes
    mask: int | None = None


class Attribute(NamedTuple):
    """A test: among the netlink attributes from `offset` on, the one of this type has this four-byte value."""

    offset: int
    kind: int
    value: bytes


class Rule(NamedTuple):
    """The verdict for the packets that pass all these tests."""

    tests: Sequence[Bytes | Attribute]
    verdict: int


class Instruction(NamedTuple):
    """The kernel's `sock_filter`."""

    code: int
    skip_if_true: int
    skip_if_false: int
    operand: int


def compile_rules(rules: Iterable[Rule], otherwise: int) -> list[Instruction]:
    """Return a program whose result is the verdict of the first matching rule."""
    return [*(instruction for rule in rules for instruction in _compile(rule)), _return(otherwise)]


def only_if(tests: Sequence[Bytes], program: Sequence[Instruction], otherwise: int) -> list[Instruction]:
    """Return a program that runs `program` for the packets that pass all these tests."""
    *comparisons, verdict = _compile(Rule(tests, otherwise))
    return [*comparisons, Instruction(_JUMP, 0, 0, 1), verdict, *program]


def _compile(rule: Rule) -> list[Instruction]:
    steps = [(_LOAD_LENGTH, 0), (_IF_AT_LEAST, max(test.offset + len(test.value) for test in rule.tests))]
    for test in rule.tests:
        steps += _compare_bytes(test) if isinstance(test, Bytes) else _compare_attribute(test)
    instructions = []
    for number, (code, operand) in enumerate(steps):
        to_next_rule = len(steps) - number if code in (_IF_EQUAL, _IF_AT_LEAST) else 0
        instructions.append(Instruction(code, 0, to_next_rule, operand))
    return [*instructions, _return(rule.verdict)]


def _compare_bytes(test: Bytes) -> Iterator[tuple[int, int]]:
    for offset, piece in _pieces(test):
        yield _LOAD[len(piece)], offset
        if test.mask is not None:
            yield _AND, test.mask
        yield _IF_EQUAL, int.from_bytes(piece)


def _compare_attribute(test: Attribute) -> Iterator[tuple[int, int]]:
    yield _LOAD_NUMBER, test.offset
    yield _LOAD_NUMBER_INTO_X, test.kind
    yield _LOAD[4], _FIND_ATTRIBUTE
    yield _IF_AT_LEAST, 1
    yield _COPY_TO_X, 0
    yield _LOAD_BEHIND_X, _ATTRIBUTE_HEADER_BYTES
    yield _IF_EQUAL, int.from_bytes(test.value)


def _pieces(test: Bytes) -> Iterator[tuple[int, bytes]]:
    start = 0
    while start < len(test.value):
        size = max(size for size in _LOAD if start + size <= len(test.value))
        yield test.offset + start, test.value[start : start + size]
        start += size


def _return(verdict: int) -> Instruction:
    return Instruction(_RETURN, 0, 0, verdict & 0xFFFF_FFFF)


def as_bytecode(program: Sequence[Instruction]) -> str:
    """Return the program as `tc` reads and prints it."""
    return ",".join([str(len(program)), *(" ".join(map(str, instruction)) for instruction in program)])


def filter_socket(receiver: socket.socket, program: Sequence[Instruction]) -> None:
    """Replace the socket's filter. A verdict is the number of bytes of the packet that the socket receives."""
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *instruction) for instruction in program))
    receiver.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, struct.pack("HP", len(program), ctypes.addressof(code)))
