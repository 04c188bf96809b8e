"""Every path through the table of a handle's states, and the paths that real hosts take."""

import asyncio
from itertools import product

import pytest

from raftstore import OutcomeUnknown
from raftstore.node.handles.entries import HandleEntry, HandleIndex
from raftstore.node.handles.states import SETTLED, TRANSITIONS, Event, State
from raftstore.testing.waiting import until
from tests.node.handles.rig import both_hosts, servers

pytestmark = pytest.mark.usefixtures("without_tls")

RELEASES = {Event.CONFIRMED, Event.CONFIRMED_WITH_VALUE, Event.DEADLINE_PASSED, Event.RETIRED_WITHOUT_CALLBACK}


def explore(start=State.LIVE):
    """Return each state that can be reached, with each set of events that can lead there."""
    found, unvisited = set(), [(start, frozenset())]
    while unvisited:
        state, events = unvisited.pop()
        if (state, events) not in found:
            found.add((state, events))
            unvisited += [(after, events | {event}) for event, after in TRANSITIONS[state].items()]
    return found


def sources_of(event):
    return {state for state in State if event in TRANSITIONS[state]}


def test_every_state_and_event_occurs_and_done_is_always_reachable():
    assert {state for state, _ in explore()} == set(State)
    assert {event for _, events in explore() for event in events} == set(Event)
    assert all(State.DONE in dict(explore(start)) for start in State)
    assert not TRANSITIONS[State.DONE]


def test_nothing_returns_to_live():
    assert [events for state, events in explore() if state is State.LIVE] == [set()]


def test_one_release_runs_at_a_time_and_none_after_a_success():
    assert TRANSITIONS[State.RELEASING].keys() <= RELEASES | {Event.FAILED, Event.UNANSWERED}
    assert not [state for state, events in explore() if events & RELEASES and state in sources_of(Event.REQUESTED)]


def test_a_session_is_free_only_after_a_release_its_departure_or_an_inherited_veto():
    for state, events in explore():
        if state in SETTLED:
            assert events & RELEASES or Event.DEPARTED in events or {Event.FAILED, Event.SUPERSEDED} <= events
    assert sources_of(Event.SUPERSEDED) == {State.VETOED, State.LOST}


def test_each_last_value_is_saved_or_logged_once():
    for state, events in explore():
        is_owed = Event.CONFIRMED_WITH_VALUE in events and state is not State.UNSAVED
        assert len(events & {Event.SAVED, Event.KEPT, Event.DROPPED}) == is_owed


def test_the_index_files_each_entry_under_its_state_and_refuses_other_events():
    for state, event in product(State, Event):
        index, entry = HandleIndex(None), HandleEntry("alice", None, None, None, None, None, state)
        if state not in SETTLED:
            (index.live if state is State.LIVE else index.unreleased)["alice"] = entry
        if event in TRANSITIONS[state]:
            index.advance(entry, event)
        else:
            with pytest.raises(KeyError):
                index.advance(entry, event)
        assert entry.state is TRANSITIONS[state].get(event, state)
        assert ("alice" in index.live) == (entry.state is State.LIVE)
        assert ("alice" in index.unreleased) == (entry.state not in (State.LIVE, *SETTLED))


@both_hosts
async def test_a_veto_and_a_last_value_pass_through_their_states(is_worker, monkeypatch):
    states, advance = [], HandleIndex.advance

    def record(index, entry, event):
        advance(index, entry, event)
        states.append(entry.state.name)

    async def on_release(handle):
        await asyncio.sleep(0.01)
        if "VETOED" not in states:
            raise OSError("the peer is still there")
        return b"last"

    monkeypatch.setattr(HandleIndex, "advance", record)
    async with servers(1, on_release=on_release, is_worker=is_worker) as (server,):
        await server.login()
        with pytest.raises(OutcomeUnknown, match="NOT_RELEASED"):
            await server.reconnect(counter=1)
        assert (await server.reconnect(counter=1)).value == b"last"
        assert states == ["ENDED", "RELEASING", "VETOED", "RELEASING", "UNSAVED", "DONE"]


@both_hosts
async def test_the_node_keeps_nothing_for_an_ended_handle_that_the_program_still_has(is_worker):
    async with servers(1, on_release=lambda handle: None, is_worker=is_worker) as (server,):
        alice, bob = await server.login("alice"), await server.login("bob")
        await alice.close()
        await bob.logout()
        index = server.node._runtime.registry.index
        await until(lambda: not (index.live or index.unreleased or index.remembered))
        assert (alice.reason, bob.reason) == ("DETACHED", "LOGOUT")
