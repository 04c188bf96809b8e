"""Names the mistake that most likely lies behind a finding. A hint is a guess, and no verdict depends on it."""

from __future__ import annotations

from collections.abc import Iterable

from jepsen_like.check.account import Account, ClientStep, Lingering

HOW_TO_GATE = (
    "Call `self.gate.attach_tunnel` there. A data path in this process can ask a `UserSpaceGate` instead, and with "
    "`gate=None` the others wait for an operator."
)
FOR_REFUSAL = {
    "carry": "`carry` is not idempotent. It may be called again for a client that is there, and must return then.",
    "release": "`release` is not idempotent. It may be called for a client that is not there, and must return then.",
}
_STEPS_OF_TWO_CARRIES = 9  # One of them may have been repeated.


def for_serving(account: Account, client: str, at_ns: int, *, is_removed: bool, is_changed: bool = False) -> str:
    """Return why this gateway may have served a client that it should not have."""
    node = account.node
    story = account.story(client, at_ns)
    steps = [step for _, step in story]
    before = [step for step_ns, step in story if step_ns <= at_ns]
    is_left_to_the_gate = ClientStep.RELEASED not in before and ClientStep.OMITTED not in before
    if account.has_gate and not account.is_gated and is_left_to_the_gate:
        return (
            f"`prepare` has never attached `self.gate`, so nothing stopped the packets at {node} when its lease ended. "
            f"{HOW_TO_GATE}"
        )
    if account.is_in_user_space and is_left_to_the_gate and account.was_shut(at_ns):
        return (
            f"Packets of {client} passed at {node} while its gate was shut. With a `UserSpaceGate` the data path must "
            "ask `self.gate.allows` before each packet."
        )
    if ClientStep.LINGERED in steps:
        return _for_lingering(account, client, story, is_removed=is_removed, is_changed=is_changed)
    if ClientStep.OMITTED in steps and ClientStep.RESTARTED in steps[: steps.index(ClientStep.OMITTED)]:
        return (
            f"After the restart of {node}, `endpoints` did not list {client}, whom the former process had left in the "
            "data path. So `release` was never called. `endpoints` must ask the data path, and not its own memory."
        )
    if ClientStep.OMITTED in steps:
        return _for_omission(account, client)
    if ClientStep.CARRY_CALLED not in steps:
        return f"{node} served {client} although nobody had told it to. Let a client in only in `carry`."
    if ClientStep.RELEASE_CALLED in steps and ClientStep.RELEASED not in steps:
        return f"`release` of {client} at {node} has failed or has not returned."
    if account.is_gated and is_left_to_the_gate and not account.was_shut(at_ns):
        return (
            f"The gate of {node} was open although its node had lost {client}. Only the library may move its deadline."
        )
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


def _for_lingering(
    account: Account, client: str, story: list[tuple[int, ClientStep]], *, is_removed: bool, is_changed: bool
) -> str:
    seen_ns = next(step_ns for step_ns, step in story if step is ClientStep.LINGERED)
    lingering = next(one for one in account.lingerings if (one.client, one.asked_ns) == (client, seen_ns))
    if lingering in account.returns:
        return (
            f"{client} had left the data path of {account.node} after `release`, says {lingering.witness}, and came "
            "back without a call of `carry`. Look for a timer that restores clients, or for work that `carry` has left "
            "for later. `carry` must have done all its work when it returns."
        )
    if _last_release(account, lingering) == "reset":
        return f"`reset` at {account.node} has ended before all clients were stopped. It must leave none in the VPN."
    hint = (
        f"`release` at {account.node} has returned while {client} was still served. It must wait until no packet "
        "passes any more, and raise an error if it cannot remove the client."
    )
    if is_removed and account.successes["endpoints"]:
        hint += " The client had been removed, so `self.clients` no longer had its entry. Does `release` need that?"
    if is_changed:
        hint += " The client's entry had changed, so `self.clients` had the new one. Does `release` need the old one?"
    if (client, story[0][0]) in account.repeated:
        hint += " `carry` had been called twice, as the API allows. Does each call add what `release` removes once?"
    return hint


def _last_release(account: Account, lingering: Lingering) -> str:
    """Return the name of the call after which the client was seen to linger."""
    return next((note["what"] for _, note in account.finished if note["at"] == lingering.released_ns), "release")


def for_not_serving(accounts: Iterable[Account], client: str, at_ns: int) -> str:
    """Return why nobody may serve a client."""
    stories = {account: account.story(client, at_ns) for account in accounts}
    account, story = max(stories.items(), key=lambda item: item[1][0][0] if item[1] else 0)
    steps = [step for _, step in story]
    # The library carries a client again that is not listed, so the last `carry` may be too recent to have been omitted.
    recent = [step for _, step in account.steps.get(client, ())[-_STEPS_OF_TWO_CARRIES:]]
    if ClientStep.OMITTED in (*steps, *recent) and not account.has_probe:
        return (
            f"`endpoints` at {account.node} does not list {client} after `carry`. Either `carry` has not let the "
            "client in, which it must do each time, or `endpoints` leaves clients out."
        )
    if ClientStep.CARRIED in steps and ClientStep.RELEASE_CALLED not in steps:
        return (
            f"`carry` of {client} at {account.node} has returned, but its packets do not pass. `carry` must let the "
            "client in each time, also after `release` and after a restart."
        )
    if ClientStep.CARRY_CALLED in steps and ClientStep.CARRIED not in steps:
        return f"`carry` of {client} at {account.node} has failed or has not returned."
    unready = [f"{one.node} is not ready: {one.tick['why_not']}." for one in stories if one.tick["why_not"]]
    return " ".join(unready) or f"No gateway was told to carry {client}. Look at the logs."
