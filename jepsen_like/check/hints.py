"""Names the mistake that most likely lies behind a finding. A hint is a guess, and no verdict depends on it."""

from __future__ import annotations

from collections.abc import Iterable

from jepsen_like.check.account import Account, Step

_STEPS_OF_TWO_CARRIES = 6


def for_serving(account: Account, client: str, at_ns: int, *, is_removed: bool) -> str:
    """Return why this gateway may have served a client that it should not have."""
    node = account.node
    story = account.story(client, at_ns)
    steps = [step for _, step in story]
    before = [step for step_ns, step in story if step_ns <= at_ns]
    if account.has_gate and not account.is_gated and Step.RELEASED not in before and Step.OMITTED not in before:
        return (
            f"`prepare` has never attached `self.gate`, so nothing stopped the packets at {node} when its lease ended. "
            "Call `self.gate.attach_tunnel` there, or pass `gate=None`."
        )
    if Step.LINGERED in steps:
        return _for_lingering(account, client, is_removed=is_removed)
    if Step.OMITTED in steps and Step.RESTARTED in steps[: steps.index(Step.OMITTED)]:
        return (
            f"After the restart of {node}, `endpoints` did not list {client}, whom the former process had left in the "
            "data path. So `release` was never called. `endpoints` must ask the data path, and not its own memory."
        )
    if Step.OMITTED in steps:
        return _for_omission(account, client)
    if Step.CARRY_CALLED not in steps:
        return f"{node} served {client} although nobody had told it to. Let a client in only in `carry`."
    if Step.RELEASE_CALLED in steps and Step.RELEASED not in steps:
        return f"`release` of {client} at {node} has failed or has not returned."
    return f"Look at what {node} did with {client}, on the page and in its log."


def _for_omission(account: Account, client: str) -> str:
    hint = (
        f"`endpoints` at {account.node} did not list {client} after `carry`, so `release` was never called. "
        "It must list every client in the data path, with None for one that has sent nothing."
    )
    if not account.has_probe:
        hint += (
            " Or `endpoints` is right, and `carry` has not let the client in, which it must do each time, also after "
            "`release`. The check has believed `carry`, and only a probe can tell which of the two is wrong."
        )
    return hint


def _for_lingering(account: Account, client: str, *, is_removed: bool) -> str:
    if account.successes["reset"] and _last_release(account, client) == "reset":
        return f"`reset` at {account.node} has ended before all clients were stopped. It must leave none in the VPN."
    hint = (
        f"`release` at {account.node} has returned while {client} was still served. It must wait until no packet "
        "passes any more, and raise an error if it cannot remove the client."
    )
    if is_removed and account.successes["endpoints"]:
        hint += " The client had been removed, so `self.clients` no longer had its entry. Does `release` need that?"
    return hint


def _last_release(account: Account, client: str) -> str:
    """Return the name of the call after which the client was first seen to linger."""
    released_ns = next(one.released_ns for one in account.lingerings if one.client == client)
    return next((note["what"] for _, note in account.finished if note["at"] == released_ns), "release")


def for_not_serving(accounts: Iterable[Account], client: str, at_ns: int) -> str:
    """Return why nobody may serve a client."""
    stories = {account: account.story(client, at_ns) for account in accounts}
    account, story = max(stories.items(), key=lambda item: item[1][0][0] if item[1] else 0)
    steps = [step for _, step in story]
    # The library carries a client again that is not listed, so the last `carry` may be too recent to have been omitted.
    recent = [step for _, step in account.steps.get(client, ())[-_STEPS_OF_TWO_CARRIES:]]
    if Step.OMITTED in (*steps, *recent) and not account.has_probe:
        return (
            f"`endpoints` at {account.node} does not list {client} after `carry`. Either `carry` has not let the "
            "client in, which it must do each time, or `endpoints` leaves clients out."
        )
    if Step.CARRIED in steps and Step.RELEASE_CALLED not in steps:
        return (
            f"`carry` of {client} at {account.node} has returned, but its packets do not pass. `carry` must let the "
            "client in each time, also after `release` and after a restart."
        )
    if Step.CARRY_CALLED in steps and Step.CARRIED not in steps:
        return f"`carry` of {client} at {account.node} has failed or has not returned."
    unready = [f"{one.node} is not ready: {one.tick['why_not']}." for one in stories if one.tick["why_not"]]
    return " ".join(unready) or f"No gateway was told to carry {client}. Look at the logs."
