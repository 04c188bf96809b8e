"""Tests of histories: their files, the pairs of invoke and completion, and the export for Jepsen's tools."""

import io
import json
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jepsen_like.edn import edn, export, line
from jepsen_like.history import HistoryError, Reader, Writer, binding_of, finals_of, load, pair, validate, write
from tests.jepsen_like import reference
from tests.support.constants import draw_constants_from

draw_constants_from("jepsen_like/history.py", "jepsen_like/edn.py")


def event(kind: str, process: Any = 1, f: str = "renew", **more: Any) -> dict[str, Any]:
    return {"index": 0, "time": 0, "type": kind, "process": process, "f": f, "key": "s", "node": "n1", **more}


def test_a_history_round_trips_through_its_file(tmp_path: Path) -> None:
    """Every event is read as it was written."""
    history = reference.run(1).history
    path = tmp_path / "history.jsonl"
    assert write(path, history) == len(history)
    loaded = load(path)
    assert loaded.events == history
    assert loaded.torn == ""


def test_a_torn_last_line_is_reported_and_skipped(tmp_path: Path) -> None:
    """If the last line is incomplete, all events before it are read, and the reader reports what is missing."""
    path = tmp_path / "history.jsonl"
    history = reference.run(2, ops=3).history
    write(path, history)
    data = path.read_bytes()
    start = data.rindex(b"\n", 0, -1) + 1
    for end in range(start + 1, len(data)):
        path.write_bytes(data[:end])
        loaded = load(path)
        assert loaded.events == history[:-1]
        assert loaded.torn == f"{path}:{len(history)}: torn line of {end - start} bytes skipped"


@pytest.mark.parametrize("damage", [b"{}x\n", b"[1]\n", b"\xff\n", b"\n"])
def test_damage_before_the_end_is_refused_by_line(tmp_path: Path, damage: bytes) -> None:
    """Only the last line may be incomplete. Otherwise the error names the line, and the file cannot be used."""
    path = tmp_path / "history.jsonl"
    path.write_bytes(b'{"index":0}\n' + damage + b'{"index":2}\n')
    reader = Reader(path)
    with pytest.raises(HistoryError, match=r"history\.jsonl:2: "):
        list(reader)


def test_the_writer_numbers_events_and_refuses_time_that_goes_back(tmp_path: Path) -> None:
    """The writer gives each event its index."""
    with Writer(tmp_path / "h") as writer:
        assert writer.append(event("invoke", time=5))["index"] == 0
        assert writer.append(event("ok", time=5, index=77))["index"] == 1
        with pytest.raises(HistoryError, match="index 2: time 4 after 5"):
            writer.append(event("ok", time=4))
    assert len(load(tmp_path / "h").events) == 2


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        ({"index": 7}, "index 7 where 1 was expected"),
        ({"time": -1}, "index 1: time -1 after 0"),
        ({"time": 0.5}, "index 1: time 0.5 after 0"),
        ({"type": "done"}, "index 1: type, f or process"),
        ({"f": None}, "index 1: type, f or process"),
    ],
)
def test_an_event_without_its_fields_is_named(change: dict[str, Any], problem: str) -> None:
    """The error names the index of the event."""
    history = [event("invoke"), event("ok", index=1) | change]
    with pytest.raises(HistoryError, match=problem):
        validate(history)


def test_ops_are_paired_by_process() -> None:
    """Each invoke belongs to the next completion of its process. An operation without one has the outcome "info"."""
    history = [
        event("invoke", 1, "get"),
        event("invoke", 2, "renew"),
        event("info", "nemesis", "fault"),
        event("ok", 2, "renew", value={"state_version": 3}),
        event("fail", 1, "get", value={"reason": "NO_QUORUM", "session": None}),
        event("invoke", 1, "detach", value={"expected_version": 3, "op_id": "n1:00:7"}),
        event("invoke", 2, "create"),
        event("info", 2, "create", error="DEADLINE_PASSED", deadline_ms=9),
    ]
    get, renew, detach, create = pair(history)
    assert (get.type, get.call, get.ret, get.reason, get.session) == ("fail", 0, 4, "NO_QUORUM", None)
    assert (renew.type, renew.call, renew.ret) == ("ok", 1, 3)
    assert renew.session == {"state_version": 3}
    assert (detach.type, detach.ret, detach.completion, detach.op_ids) == ("info", None, None, ["n1:00:7"])
    assert (create.type, create.ret, create.reason, create.field("deadline_ms")) == ("info", None, "DEADLINE_PASSED", 9)


@pytest.mark.parametrize(
    ("history", "problem"),
    [
        ([event("ok")], "index 0: process 1 completes what it never invoked"),
        ([event("invoke"), event("invoke")], "index 1: process 1 invokes while"),
        ([event("invoke"), event("ok", f="get")], "index 1: f 'get' completes f 'renew' of index 0"),
        ([event("invoke"), event("ok", key="t")], "index 1: key 't' completes key 's' of index 0"),
        ([event("invoke"), event("info"), event("invoke")], "index 2: process 1 continues after an op of unknown"),
        ([event("invoke"), event("ok"), event("ok")], "index 2: process 1 completes what it never invoked"),
        ([event("invoked")], "index 0: type 'invoked'"),
    ],
)
def test_what_cannot_be_paired_is_named_by_index(history: list[dict[str, Any]], problem: str) -> None:
    """The function does not guess, but raises an error."""
    with pytest.raises(HistoryError, match=problem):
        pair(history)


def test_bindings_are_compared_by_transport_id_in_any_form() -> None:
    """A binding may be an id, an object or a list of three fields."""
    assert {binding_of("t1"), binding_of({"transport_id": "t1", "proto": "udp"}), binding_of(["t1", "udp", "x"])} == {
        "t1"
    }
    assert binding_of(None) is None
    assert binding_of([]) is None


def test_final_states_come_from_the_history_or_from_separate_files() -> None:
    """They can be `final` events or files. If both exist, the file wins."""
    history = [event("info", "observer", "final", node="n2", value={"index": 3})]
    assert finals_of(history, {"n1": {"index": 4}}) == {"n1": {"index": 4}, "n2": {"index": 3}}
    assert finals_of(history, {"n2": {"index": 5}}) == {"n2": {"index": 5}}


# -- EDN ---------------------------------------------------------------------------------------------------------------


def exported(*events: dict[str, Any]) -> list[str]:
    out = io.StringIO()
    export(events, out)
    return out.getvalue().splitlines()


def test_a_client_op_in_jepsens_form() -> None:
    """The export uses keywords where Jepsen's tools expect them, and strings for data."""
    asked = event("invoke", 3, "get-local", index=4, time=12, value={"a b": [True, 1.5]})
    reply = event("ok", 3, "get-local", index=5, time=13, value={"state_version": 2, "binding": None})
    assert exported(asked, reply) == [
        '{:index 4, :time 12, :type :invoke, :process 3, :f :get-local, :key "s", '
        ':value {"a b" [true 1.5], :node "n1"}}',
        '{:index 5, :time 13, :type :ok, :process 3, :f :get-local, :key "s", '
        ':value {"a b" [true 1.5], :node "n1", :result {:state_version 2, :binding nil}}}',
    ]


def test_what_no_client_did_becomes_info() -> None:
    """Jepsen's tools pair completions with invokes.

    An observation has no invoke, so it must not look like a completion.
    """
    seen = event("ok", "dataplane", "packet", value={"epoch": 2})
    assert ":type :info, :process :dataplane, :f :packet" in line(seen)
    assert line(seen).endswith(":outcome :ok}")
    assert ":type :info, :process :nemesis" in line(event("info", "nemesis", "fault"))


def test_errors_are_keywords_where_they_can_be() -> None:
    """A reason becomes a keyword, and a sentence becomes a string."""
    assert ":error :NO_QUORUM" in line(event("fail", error="NO_QUORUM"))
    assert ':error "not now"' in line(event("fail", error="not now"))


@pytest.mark.parametrize(
    ("value", "text"),
    [
        ('a"b\\c\n\t\r', '"a\\"b\\\\c\\n\\t\\r"'),
        ("\x00\x1b\u2028", '"\\u0000\\u001b\\u2028"'),
        ("säntis", '"säntis"'),
        (2**63, "9223372036854775808N"),
        (-5, "-5"),
        (float("nan"), "##NaN"),
        (float("-inf"), "##-Inf"),
        ({"1": 2, "": 3, ":k": 4, "k?": 5}, '{"1" 2, "" 3, ":k" 4, :k? 5}'),
        ([], "[]"),
        (None, "nil"),
    ],
)
def test_values_in_edn(value: Any, text: str) -> None:
    """Escapes, big integers and unusual keys are written so that an EDN reader gets the same values."""
    assert edn(value) == text


def test_nothing_else_has_a_form_in_edn() -> None:
    """Only JSON values can be exported. Anything else is a bug in the caller."""
    with pytest.raises(TypeError, match="no EDN form for set"):
        edn({1})


def read_edn(text: str) -> Any:
    """Read the part of EDN that the export uses."""
    value, rest = _read(text)
    assert not rest.strip()
    return value


def _read(text: str) -> tuple[Any, str]:
    text = text.lstrip(" ,")
    if text[0] in "{[":
        close, items, text = {"{": "}", "[": "]"}[text[0]], [], text[1:]
        is_map = close == "}"
        while not (text := text.lstrip(" ,")).startswith(close):
            item, text = _read(text)
            items.append(item)
        return (dict(zip(items[::2], items[1::2], strict=True)) if is_map else items), text[1:]
    if text[0] == '"':
        value, end = json.JSONDecoder(strict=False).raw_decode(text)
        return value, text[end:]
    end = next((place for place, char in enumerate(text) if char in " ,]}"), len(text))
    token, rest = text[:end], text[end:]
    if token in ("nil", "true", "false"):
        return {"nil": None, "true": True, "false": False}[token], rest
    return (token[1:] if token[0] == ":" else json.loads(token.removesuffix("N"))), rest


# These are the same strings as those of `st.text()`, which would first try to encode every existing character.
TEXT = st.text(st.characters(exclude_categories=["Cs"]))
JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | TEXT,
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(TEXT, inner, max_size=4),
    max_leaves=12,
)


@pytest.mark.slow
@settings(max_examples=60, deadline=None, derandomize=True)
@given(JSON)
def test_any_json_survives_edn(value: Any) -> None:
    """Any value that a history can hold is the same after writing and reading it."""
    assert read_edn(edn(value)) == value


class Knossos:
    """Reads a history as Knossos does: it completes invocations, and its models see `:f` and `:value` only."""

    def __init__(self, history: list[dict[str, Any]]) -> None:
        self.events: list[dict[str, Any]] = []
        places: dict[Any, int] = {}
        for event in history:
            process = event["process"]
            if event["type"] == "invoke":
                assert process not in places, "the process already runs an op"
                places[process] = len(self.events)
            elif event["type"] in ("ok", "fail"):
                invocation = self.events[places.pop(process)]
                if event["type"] == "fail":
                    assert event["value"] == invocation["value"], "invocation value and failure value don't match"
                invocation.update(value=event["value"], fails=event["type"] == "fail")
            self.events.append(dict(event))

    def steps(self) -> list[tuple[str, dict[str, Any]]]:
        """Return the completed operations that a model gets, in the order of their invocations."""
        return [(e["f"], e["value"]) for e in self.events if e["type"] == "invoke" and e.get("fails") is False]


def test_knossos_takes_the_export_as_it_is() -> None:
    """Knossos pairs all operations, finds the same value in an operation and its failure, and ignores nothing."""
    history = reference.run(3, ops=400).history
    read = [read_edn(text) for text in exported(*history)]
    succeeded = sum(e["type"] == "ok" and type(e["process"]) is int for e in history)
    assert any(e["type"] == "fail" for e in read) and len(Knossos(read).steps()) == succeeded > 100


def test_a_model_of_knossos_sees_all_that_decides_an_op() -> None:
    """With one client at a time, the values alone determine the version, owner and binding of each session."""
    history = reference.run(4, ops=300, processes=1).history
    read = [read_edn(text) for text in exported(*history)]
    states: dict[str, tuple[Any, ...]] = {}
    checked = 0
    for f, value in Knossos(read).steps():
        result = value["result"]
        key, version = result["session_id"], result["state_version"]
        if f == "get":
            checked += states.get(key, (version,))[0] == version
        elif f == "reattach":
            assert (version, result["owner"]) == (value["expected_version"] + 1, value["node"])
            assert result["binding"] == value["binding"]
            checked += 1
        states[key] = (version,)
    assert checked > 20


def test_the_details_of_a_failure_are_exported_next_to_the_value() -> None:
    """The reason and the session are exported, too. An operation with an unknown outcome keeps its arguments."""
    asked = event("invoke", value={"expected_version": 2})
    refused = event("fail", value={"reason": "VERSION_MISMATCH", "session": {"state_version": 3}})
    unknown = event("info", value=None, error="DEADLINE_PASSED")
    for answer in (refused, unknown):
        _, reply = map(read_edn, exported(asked, answer))
        assert reply["value"] == {"expected_version": 2, "node": "n1"}
    (_, reply) = map(read_edn, exported(asked, refused))
    assert (reply["reason"], reply["session"]) == ("VERSION_MISMATCH", {"state_version": 3})


def test_a_whole_history_is_exported_line_by_line() -> None:
    """There is one map for each event, in order, with its index, time, type, process and f."""
    history = reference.run(3, ops=40).history
    out = io.StringIO()
    assert export(history, out) == len(history)
    maps = [read_edn(text) for text in out.getvalue().splitlines()]
    assert [(m["index"], m["time"], m["f"]) for m in maps] == [(e["index"], e["time"], e["f"]) for e in history]
    clients = [(m["type"], m["process"]) for m in maps if isinstance(m["process"], int)]
    assert clients == [(e["type"], e["process"]) for e in history if isinstance(e["process"], int)]
    assert {m["type"] for m in maps if not isinstance(m["process"], int)} == {"info"}
