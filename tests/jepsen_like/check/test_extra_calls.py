"""An extra call is held against a gateway only if it cannot have failed by chance."""

import asyncio
from unittest.mock import AsyncMock, MagicMock

import pytest

from jepsen_like.check.extra_calls import EXTRA_TRIES, ExtraCalls


def repeat(carry, *, carries=1, endpoints=None, owns=True):
    """Offer this many `carry` calls for repetition, and return the kinds of the resulting records."""
    journal = MagicMock()
    extra = ExtraCalls(MagicMock(**{"node.owns.return_value": owns}), journal, endpoints or AsyncMock())

    async def main():
        for _ in range(carries):
            await asyncio.gather(extra.repeat_carry(MagicMock(), carry), return_exceptions=True)

    asyncio.run(main())
    return [call.args[0] for call in journal.note.call_args_list]


@pytest.mark.parametrize(("owns", "calls"), [(True, 2), (False, 0)])
def test_every_other_carry_is_repeated_while_the_node_owns_the_session(owns, calls):
    assert repeat(carry := AsyncMock(), carries=4, owns=owns) == []
    assert carry.await_count == calls


@pytest.mark.parametrize(("failures", "notes"), [(EXTRA_TRIES - 1, []), (EXTRA_TRIES, ["refused"])])
def test_a_call_is_refused_only_if_every_attempt_fails(failures, notes):
    assert repeat(AsyncMock(side_effect=[*[FileExistsError()] * failures, None])) == notes


def test_a_broken_data_path_refuses_nothing():
    assert repeat(AsyncMock(side_effect=OSError), endpoints=AsyncMock(side_effect=OSError)) == []


def test_a_call_that_has_worked_before_fails_by_chance():
    assert repeat(AsyncMock(side_effect=[None, *[OSError()] * EXTRA_TRIES]), carries=3) == []
