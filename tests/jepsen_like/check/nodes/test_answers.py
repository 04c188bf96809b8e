"""How the check reads a probe's answers, whatever bytes they are."""

import contextlib

import pytest

from jepsen_like.check.nodes import story
from jepsen_like.check.nodes.probe import ANSWER_BYTES_MAX, Probe
from jepsen_like.check.nodes.story import Broken
from jepsen_like.check.user_code import CouldNotCheck
from raftstore.testing.processes import LOG_SHOWN_CHARS

BOM = b"\xef\xbb\xbf"


@pytest.fixture
async def answering(tmp_path):
    """Starts a probe that prints these bytes after the first question, and exits."""

    async def start(answer, errors=b""):
        (tmp_path / "answer").write_bytes(answer)
        (tmp_path / "errors").write_bytes(errors)
        script = 'read line; cat "$0/errors" >&2; cat "$0/answer"'
        probe = await Probe.start("alice", ["sh", "-c", script, str(tmp_path)], tmp_path / "log")
        probes.push_async_callback(probe.close)
        return probe

    async with contextlib.AsyncExitStack() as probes:
        yield start


async def finding_of(question):
    with pytest.raises(Broken) as broken:
        await question
    return broken.value.finding


@pytest.mark.parametrize("ask", [lambda p: p.attach("there"), lambda p: p.ping("there"), Probe.ping_previous])
async def test_a_probe_may_convict_in_place_of_any_answer(answering, ask):
    finding = await finding_of(ask(await answering(b"wrong: the count went from 7 to 3\n")))
    assert finding.kind == story.REPORTED
    assert finding.sentence == "alice reported 'the count went from 7 to 3'"


@pytest.mark.parametrize(
    ("answer", "shown"),
    [
        (BOM + b"WRONG:\tGone Back\r\n", "'Gone Back'"),
        (b"wrong: no newline", "'no newline'"),
        (b"wrong:\n", "''"),
        (b"wrong: \x1b[2J\rVALID: \xff\n", "'\\x1b[2J\\rVALID: \ufffd'"),
        ("wrong: zurück\u202e\u2028VALID\n".encode(), "'zurück\\u202e\\u2028VALID'"),
    ],
)
async def test_a_report_is_shown_as_one_line_of_text(answering, answer, shown):
    finding = await finding_of((await answering(answer)).ping("there"))
    assert finding.sentence == f"alice reported {shown}"


@pytest.mark.parametrize("length", [ANSWER_BYTES_MAX, 1_000_000])
async def test_a_long_report_still_convicts(answering, length):
    finding = await finding_of((await answering(b"wrong: " + b"x" * length + b"\n")).ping("there"))
    assert finding.sentence == f"alice reported '{'x' * (ANSWER_BYTES_MAX - len('wrong: '))}...'"


@pytest.mark.parametrize(("answer", "is_served"), [(BOM + b"Yes\r\n", True), (b" NO \r\n", False)])
async def test_yes_and_no_may_be_written_as_on_any_system(answering, answer, is_served):
    assert await (await answering(answer)).ping("there") is is_served


@pytest.mark.parametrize(
    ("answer", "session_id"),
    [(BOM + b"Alice\r\n", "Alice"), (b"wrong:1\n", "wrong:1"), (b"wrong\n", "wrong"), (b"No\n", None)],
)
async def test_a_session_id_is_taken_as_it_is(answering, answer, session_id):
    assert await (await answering(answer)).attach("there") == session_id


async def test_only_the_end_of_the_error_output_is_shown_as_text(answering):
    probe = await answering(b"", errors=b"x" * 100_000 + b"\r\n\x1b[31mno key\r\n")
    with pytest.raises(CouldNotCheck) as failure:
        await probe.ping("there")
    assert str(failure.value).endswith("x\n\\x1b[31mno key")
    assert len(str(failure.value)) < 2 * LOG_SHOWN_CHARS
