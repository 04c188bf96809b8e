"""An error quotes only the beginning of a very long input, wherever that was given."""

import json

import pytest

from raftstore import ConfigError, InvalidArgument
from raftstore.config import ClusterConfig
from raftstore.excerpts import LINE_CHARS_MAX, WHOLE_CHARS_MAX, abridged
from raftstore.local import local_cluster
from tests.support.fake_cluster import CONFIG, cli

BEGINNING = "begin" * 8
MESSAGE_CHARS_MAX = 1_000

long_inputs = pytest.mark.parametrize(
    "long", [BEGINNING + "x" * 5_000, BEGINNING + " it is" * 900], ids=["word", "text"]
)


def check(message):
    assert BEGINNING in message and len(message) < MESSAGE_CHARS_MAX


@pytest.mark.parametrize(
    "form", ["there is no {!r}; use a or b", "{}: no such file; use a or b", 'at "{}"; use a or b']
)
@long_inputs
def test_the_advice_after_a_long_input_survives(form, long):
    message = abridged(form.format(long))
    check(message)
    assert message.endswith("; use a or b") and "..." in message


@pytest.mark.parametrize(
    "message",
    [
        f"the node's log {'is fine, ' * 99} but the others' isn't",
        f"{'p' * (WHOLE_CHARS_MAX - 1)}: no such file",
        "a line of a log\n" * LINE_CHARS_MAX,
    ],
    ids=["apostrophes", "path", "lines"],
)
def test_a_message_without_a_very_long_input_stays_whole(message):
    assert abridged(message) == message


@pytest.mark.parametrize("words", ["", "session", "example", "status --output", "status --config"])
@long_inputs
def test_a_command_quotes_the_beginning(words, long):
    result = cli(*words.split(), long)
    assert result.exit_code
    check(result.stderr)


@long_inputs
def test_the_json_of_a_command_quotes_the_beginning(tmp_path, long):
    (tmp_path / "cluster.conf").write_text(CONFIG)
    result = cli("status", "--config", str(tmp_path / "cluster.conf"), "--node", long, "--output", "json")
    check(json.loads(result.stdout)["problem"])


@pytest.mark.parametrize("form", ['"{}" = 1\nCONFIG', 'CONFIG["{}"]\n', 'strategy = "{}"\nCONFIG'])
@long_inputs
def test_a_configuration_error_quotes_the_beginning(tmp_path, form, long):
    (tmp_path / "cluster.conf").write_text(form.format(long[:3_000]).replace("CONFIG", CONFIG))
    with pytest.raises(ConfigError) as refused:
        ClusterConfig.load(tmp_path / "cluster.conf")
    check(str(refused.value))


@long_inputs
def test_the_fields_that_the_api_sends_hold_the_beginning(long):
    refusal = InvalidArgument(long, f"{long!r} is not a node")
    check(refusal.field)
    check(refusal.problem)


async def test_no_refusal_by_a_node_echoes_a_long_argument():
    long = "x" * 100_000
    async with local_cluster(1) as nodes:
        node = nodes["vpn-1"]
        for call in (
            lambda: node.create(long),
            lambda: node.create("s", policy=long),
            lambda: node.list_sessions(state=long),
            lambda: node.get("s", consistency=long),
            lambda: node.failover_all(long),
            lambda: node.transfer_leadership(long),
        ):
            with pytest.raises(InvalidArgument) as refused:
                await call()
            assert len(str(refused.value)) < MESSAGE_CHARS_MAX
