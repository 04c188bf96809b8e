"""`raftstore audit owner` and `audit tail` say from which address a client was connected."""

import json

import pytest

from raftstore import Binding
from raftstore.audit.trail import AuditTrail
from raftstore.cli.audit import line_of
from raftstore.config.tables import AuditTable
from raftstore.members import CLIENT_ADDRESSES, Member
from raftstore.ownership import StateMachine
from raftstore.ownership.events import event_as_dict
from raftstore.protocol import ops
from raftstore.protocol.gateway_names import ASLEEP, NOWHERE
from tests.support.fake_cluster import cli
from tests.support.machines import encode_batch, encode_map, pack

EVENING_MS = 1_766_001_600_000  # 2025-12-17 20:00 UTC
HOME = NOWHERE._replace(remote="198.51.100.7:51820")
AWAY = NOWHERE._replace(remote="[fd00:a:b:cd::1]:443")
KNOWN = "The last known address of its client was"
UNKNOWN = "No address of its client is recorded for that moment, because"
# One log entry per minute: a level with settings, or an operation, followed by the expected result.
MINUTES = [
    ((1, {}), None),
    ((ops.join,), None),
    ((ops.create, "alice", HOME, 600_000), f"{UNKNOWN} event 3 was written before protocol level 2."),
    ((2, {}), f"{UNKNOWN} event 3 was written before protocol level 2."),
    ((ops.renew, "alice", 1, 600_000), f"{KNOWN} 198.51.100.7:51820 (event 5)."),
    ((ops.reattach, "alice", 2, AWAY), f"{KNOWN} [fd00:a:b:cd::1]:443 (event 6)."),
    ((ops.reattach, "alice", 2, HOME), f"{KNOWN} [fd00:a:b:cd::1]:443 (event 6)."),  # This one is refused.
    (
        (ops.reattach, "alice", 3, AWAY._replace(transport_id=ASLEEP)),
        f"{UNKNOWN} its gateway had not heard from the client.",
    ),
    ((ops.reattach, "alice", 4, NOWHERE), f"{UNKNOWN} its gateway had not heard from the client."),
    ((ops.reattach, "alice", 5, Binding("t", "udp", '{x}. [b]"Eve"')), f'{KNOWN} "{{x}}. [b]\\"Eve\\"" (event 10).'),
    ((ops.detach, "alice", 6, "GONE"), f"{UNKNOWN} the session had no binding."),
    ((2, {CLIENT_ADDRESSES: "omit"}), f"{UNKNOWN} the session had no binding."),
    ((ops.reattach, "alice", 7, HOME), f'{UNKNOWN} audit.client_addresses was "omit".'),
]


def entry_of(minute, first, *rest):
    wall_ms = EVENING_MS + 60_000 * minute
    if isinstance(first, int):
        return encode_map(minute + 1, [Member("vpn-1", "h:1")], *rest, level=first, wall_ms=wall_ms)
    return encode_batch(1_000, wall_ms, None, [("vpn-1", 7, 0, [pack(first, minute, 2**50, *rest)])])


@pytest.fixture
def events(tmp_path):
    """The events that a state machine generates from MINUTES. Their audit files are in `tmp_path`."""
    trail = AuditTrail(tmp_path, cluster="test", node_id="vpn-1", bounds=AuditTable(), on_problem=print)
    trail.open(start_writer=False)
    machine, made = StateMachine(), []
    for minute, (what, _) in enumerate(MINUTES):
        step = machine.apply(minute + 1, 1, entry_of(minute, *what))
        trail.append(step.index, len(made) + 1, step.events, step.head)
        made += map(event_as_dict, step.events)
    trail.close(1.0)
    return made


def owner(directory, minute, *more):
    result = cli("audit", "owner", "alice", "--at", f"2025-12-17T20:{minute:02}:30Z", str(directory), *more)
    assert result.exit_code == 0, result.output
    return result.stdout


def test_the_answer_names_the_address_of_that_moment_or_why_there_is_none(events, tmp_path):
    for minute, (_, sentence) in list(enumerate(MINUTES))[2:]:
        assert sentence in owner(tmp_path, minute), minute


def test_a_program_gets_an_address_or_null(events, tmp_path):
    remotes = [json.loads(owner(tmp_path, minute, "-o", "json"))["remote"] for minute in (2, 4, 6, 8, 12)]
    assert remotes == [None, HOME.remote, AWAY.remote, None, None]


def test_a_line_of_the_tail_ends_with_the_address_if_there_is_one(events):
    shown = {event["number"]: line_of(event).partition("  from ")[2] for event in events}
    expected = {5: HOME.remote, 6: AWAY.remote, 10: '"{x}. [b]\\"Eve\\""'}
    assert {number: text for number, text in shown.items() if text} == expected
