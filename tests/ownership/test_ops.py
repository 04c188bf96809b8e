"""Operations: what their fields may hold, and how nodes pack them into groups and batches."""

import inspect
from typing import Any

import msgpack
import pytest

from raftstore.errors import InvalidArgument
from raftstore.ownership import batches
from raftstore.protocol import ops
from raftstore.protocol.ops import is_well_formed
from raftstore.session_ops import SESSION_OPS, SessionOps
from raftstore.types import Binding
from tests.support.machines import encode_batch, pack

B1 = Binding("t1", "udp", "198.51.100.7:51820")

GOOD_OPS = [
    pack(ops.join, 1, 9),
    pack(ops.renew_lease, 1, 9),
    pack(ops.drain, 1, 9),
    pack(ops.leave, 1, 9),
    pack(ops.create, 1, 9, "s", B1, 5),
    pack(ops.create, 1, 9, "s", None, 5, "terminate"),
    pack(ops.reattach, 1, 9, "s", 1, B1),
    pack(ops.reattach, 1, 9, "s", 1, B1, 7),
    pack(ops.detach, 1, 9, "s", 1, "WHY"),
    pack(ops.renew, 1, 9, "s", 1, 5),
    pack(ops.freeze, 1, 9, "s", 1, "MIGRATION", "b"),
    pack(ops.transfer, 1, 9, "s", 1),
    pack(ops.resume, 1, 9, "s", 1),
    pack(ops.resume, 1, 9, "s", 1, B1),
    pack(ops.thaw, 1, 9, "s", 1),
    pack(ops.failover, 1, 9, "s", 1, B1),
    pack(ops.terminate, 1, 9, "s", 1, "WHY", True),
    pack(ops.sweep, 1, 9, [("s", 1)]),
]
FOREIGN = [None, True, -1, 1.5, float("nan"), 2**64 - 1, "", "x" * 200, "\x00", "é", b"s", [], [[]], {"a": 1}, {}]


@pytest.mark.parametrize("op", GOOD_OPS)
def test_a_packed_op_is_well_formed(op):
    """The machine understands whatever a node packs from valid fields."""
    assert is_well_formed(batches.unpack(op), 1)
    assert batches.unpack(op)[0] in ops.OP_NAMES and batches.unpack(op)[1:3] == [1, 9]


@pytest.mark.parametrize("op", GOOD_OPS)
def test_an_op_with_a_part_missing_added_or_of_another_kind_is_malformed_or_valid_never_an_error(op):
    """Substitutes each foreign value for each item. The check always returns and never raises."""
    items = batches.unpack(op)
    assert not is_well_formed(items[:-1], 1)
    assert not is_well_formed(items + [None], 1)
    for place in range(len(items)):
        for value in FOREIGN:
            changed = batches.unpack(msgpack.packb([*items[:place], value, *items[place + 1 :]]))
            assert is_well_formed(changed, 1) in (True, False)
            if place < 2 and value != 2**64 - 1:
                assert not is_well_formed(changed, 1)


VERSION, NONCE, BINDING, TTL_MS, POLICY, CHANGES = (
    ops.reattach.fields[1],
    ops.reattach.fields[3],
    ops.reattach.fields[2],
    ops.renew.fields[2],
    ops.create.fields[3],
    ops.change_table.fields[1],
)
BAD: list[tuple[ops.Field, list[Any]]] = [
    (ops.SESSION_ID, [None, 1, "", "x" * 65, "a b", "tab\t", "nul\0", "ü", b"s", "line\n"]),
    (VERSION, [None, True, -1, 2**53, 1.0, "1"]),
    (NONCE, [True, -1, 2**53, 1.0, "1"]),
    (BINDING, [None, "abc", [], ["a", "b"], ["a", "b", ""], ["a", "b", "x" * 129], ["a", "b", "\n"], ["a", "b", 3]]),
    (TTL_MS, [0, -1, 2**53, True, None, 2.0]),
    (POLICY, ["maybe", 1, ["deny"]]),
    (CHANGES, [None, "n", [], ["n"], [["n"]], [["a b", b""]], [["n", "text"]]]),
    (CHANGES, [[["n", b"x" * 1_025]], [["n", b""]] * 33, [["n", b"x" * 1_024], ["m", b"x" * 511]]]),
]
GOOD: list[tuple[ops.Field, list[Any]]] = [
    (ops.SESSION_ID, ["x" * 64, "NO_DELIVERY"]),
    (VERSION, [0, 2**53 - 1]),
    (NONCE, [None, 0, 2**53 - 1]),
    (BINDING, [B1, ["t1", "udp", "x" * 128]]),
    (TTL_MS, [1, 2**53 - 1]),
    (POLICY, [None, "deny", "terminate"]),
    (CHANGES, [[["n", b"x" * 1_024], ["m", b"x" * 510]], [["n", b""], ["m", None]] * 16]),
]


@pytest.mark.parametrize(("field", "values"), BAD, ids=lambda value: getattr(value, "name", ""))
def test_a_value_out_of_bounds_is_refused_with_the_name_of_its_field(field: ops.Field, values: list[Any]) -> None:
    """Fields coerce no types: `True` is not a number, and bytes are not text."""
    for value in values:
        with pytest.raises(InvalidArgument) as caught:
            field.validate(value)
        assert caught.value.field == field.name


@pytest.mark.parametrize(("field", "values"), GOOD, ids=lambda value: getattr(value, "name", ""))
def test_the_bounds_themselves_are_allowed(field: ops.Field, values: list[Any]) -> None:
    for value in values:
        field.validate(value)


async def test_the_methods_of_a_session_take_the_fields_of_their_operations() -> None:
    """`SessionOps` passes the arguments on by position, so each method must take them in the order of the fields."""

    class EchoOps(SessionOps):
        async def _do(self, op: ops.Operation, fields: tuple[Any, ...], timeout_ms: int | None) -> Any:
            return op, dict(zip([field.name for field in op.fields], fields, strict=True)) | {"timeout_ms": timeout_ms}

    assert "reattach" in SESSION_OPS
    for name, op in SESSION_OPS.items():
        method = getattr(EchoOps(), name)
        given = {name: f"the {name}" for name in inspect.signature(method).parameters}
        if name == "attach":
            given["create"] = False  # The method checks this one itself.
        assert await method(**given) == (ops.revive_with_value if name == "create" else op, given)


@pytest.mark.parametrize("count", [0, 1, 15, 16, 70_000])
def test_joining_packed_groups_gives_the_batch_that_packing_all_at_once_would(count):
    """The leader only concatenates packed groups. The result must be one valid msgpack value, whatever their sizes."""
    op = pack(ops.join, 1, 9)
    group = batches.pack_group("a", 2**64 - 1, 3, [op] * count)
    whole = msgpack.packb([1, 5, 6, None, [["a", 2**64 - 1, 3, [[2, 1, 9]] * count]]])
    assert batches.join_batch(5, 6, None, [group]) == whole
    assert encode_batch(5, 6, None, [("a", 2**64 - 1, 3, [op] * count)]) == whole
    assert batches.is_well_formed_group(group, "a", 2**64 - 1, 70_000) == count


def test_a_group_must_come_from_its_sender_and_be_within_the_bound():
    """A leader refuses a group that names another sender, is too large, is truncated or has trailing bytes."""
    group = batches.pack_group("a", 7, 0, [pack(ops.join, 1, 9)] * 3)
    assert batches.is_well_formed_group(group, "a", 7, 3) == 3
    assert batches.is_well_formed_group(group, "b", 7, 3) is None
    assert batches.is_well_formed_group(group, "a", 8, 3) is None
    assert batches.is_well_formed_group(group, "a", 7, 2) is None
    assert batches.is_well_formed_group(group[:-1], "a", 7, 3) is None
    assert batches.is_well_formed_group(group + b"\xc0", "a", 7, 3) is None
    assert batches.is_well_formed_group(b"", "a", 7, 3) is None
    assert batches.is_well_formed_group(b"\xc0", "a", 7, 3) is None


def test_a_group_that_passed_the_check_never_spoils_its_batch():
    """The leader refuses a group with deep nesting, foreign types or bad UTF-8, or else the batch stays decodable."""
    deep = [b"\x91" * depth + b"\xc0" for depth in (1, 100, 500, 505, 508, 510, 511, 512, 1_020, 1_024, 5_000)]
    odd = [
        b"\xa1\xff",
        b"\x81\x90\xc0",
        b"\xd4\xff\x00",
        b"\xd6\xff\x00\x00\x00\x00",
        b"\xc1",
        b"\xcb\x7f\xf8" + bytes(6),
    ]
    for inner in deep + odd:
        group = batches.pack_group("a", 7, 0, [inner])
        admitted = batches.is_well_formed_group(group, "a", 7, 9) is not None
        assert not admitted or batches.decode_batch(batches.join_batch(1, 1, None, [group])) is not None
    assert batches.is_well_formed_group(batches.pack_group("a", 7, 0, [b"\xa1\xff"]), "a", 7, 9) == 1


TRAITS = {
    "gives_up": "detach terminate freeze transfer release",
    "creates": "create create_with_value",
    "revives": "revive revive_with_value login",
    "takes_over": "failover take replace end",
    "connects": "create create_with_value login reconnect take replace",
    "displaces": "attach reattach",
    "despite_the_disk": (
        "renew set_value rebind reattach reconnect detach terminate freeze resume drain undrain take keep release"
    ),
    "is_bulk": "change_table_in_bulk failover_in_bulk move_in_bulk",
    "asks_for_lease": "join renew_lease",
    "is_write": "renew set_value rebind keep",
    "takes": "create create_with_value revive revive_with_value login failover take replace end",
    "moves": "migrate freeze failover take replace end",
    "changes_table": "change_table change_table_in_bulk",
}


@pytest.mark.parametrize("trait", TRAITS)
def test_exactly_these_operations_have_the_trait(trait):
    operations = [op for op in vars(ops).values() if isinstance(op, ops.Operation)]
    assert {op.name for op in operations if getattr(op, trait)} == set(TRAITS[trait].split())


def test_a_new_operation_on_a_session_is_a_write_by_default():
    """Otherwise the session's next handle would not wait for it."""
    assert ops.Operation(0, "append", ops.SESSION_ID, ops.Number("expected_version"), ops.Value()).is_write
