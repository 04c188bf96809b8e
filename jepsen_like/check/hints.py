"""Suggests the most likely cause of a finding. A hint is a guess, and no verdict depends on it."""

from collections.abc import Iterable

from jepsen_like.check.account import Account, ClientStep, Lingering

HOW_TO_GATE = (
    "Call `self.gate.attach_tunnel` there. An in-process data path can check a `UserSpaceGate` instead. With "
    "`gate=None`, the other gateways wait for an operator."
)
FOR_REFUSAL = {
    "carry": (
        "`carry` is not idempotent. It may be called again for a client that is already present, and must succeed."
    ),
    "release": "`release` is not idempotent. It may be called for an absent client, and must succeed.",
}
FOR_UNLISTED = (
    "`list` must print every connection that can pass packets, also that of an idle client which `acquire` has let in. "
    "Otherwise the node detaches its session, and disconnects it."
)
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
            f"`prepare` never attached `self.gate`, so nothing stopped the packets at {node} when its lease expired. "
            f"{HOW_TO_GATE}"
        )
    if account.is_in_user_space and is_left_to_the_gate and account.was_shut(at_ns):
        return (
            f"{node} forwarded packets of {client} while its gate was closed. With a `UserSpaceGate`, the data path "
            "must call `self.gate.allows` before each packet."
        )
    if ClientStep.LINGERED in steps:
        return _for_lingering(account, client, story, is_removed=is_removed, is_changed=is_changed)
    if ClientStep.OMITTED in steps and ClientStep.RESTARTED in steps[: steps.index(ClientStep.OMITTED)]:
        return (
            f"After {node} restarted, `endpoints` did not list {client}, which the previous process had left in the "
            "data path, so `release` was never called. `endpoints` must query the data path instead of relying on its "
            "own state."
        )
    if ClientStep.OMITTED in steps:
        return _for_omission(account, client)
    if ClientStep.CARRY_CALLED not in steps:
        return f"{node} served {client} without a `carry` call. Admit clients only in `carry`."
    if ClientStep.RELEASE_CALLED in steps and ClientStep.RELEASED not in steps:
        return f"`release` of {client} at {node} failed or did not return."
    if account.is_gated and is_left_to_the_gate and not account.was_shut(at_ns):
        return (
            f"The gate of {node} was open although its node had lost {client}. Only the library may move its deadline."
        )
    return f"See the report and the log of {node} for what it did with {client}."


def _for_omission(account: Account, client: str) -> str:
    hint = (
        f"`endpoints` at {account.node} did not list {client} after `carry`, so `release` was never called. "
        "It must list every client in the data path, with None for one that has sent nothing."
    )
    if not account.has_probe:
        hint += (
            " Alternatively, `endpoints` is right and `carry` did not admit the client, which it must do every time, "
            "even after `release`. The check trusted `carry`; only a probe can show which of the two is wrong."
        )
    return hint


def _for_lingering(
    account: Account, client: str, story: list[tuple[int, ClientStep]], *, is_removed: bool, is_changed: bool
) -> str:
    seen_ns = next(step_ns for step_ns, step in story if step is ClientStep.LINGERED)
    lingering = next(one for one in account.lingerings if (one.client, one.asked_ns) == (client, seen_ns))
    if lingering in account.returns:
        return (
            f"According to {lingering.witness}, {client} left the data path of {account.node} after `release` and came "
            "back without a `carry` call. Look for a timer that restores clients, or for work that `carry` deferred. "
            "`carry` must finish all its work before it returns."
        )
    if _last_release(account, lingering) == "reset":
        return (
            f"`reset` at {account.node} finished before all clients were stopped. It must remove every client from the "
            "VPN."
        )
    hint = (
        f"`release` at {account.node} returned while {client} was still served. It must wait until packets have "
        "stopped, and raise an error if it cannot remove the client."
    )
    if account.successes["reset"]:  # Only a hook has that call.
        hint += " It must stop every connection of `session_id`, and not only the one that the binding names."
    if is_removed and account.successes["endpoints"]:
        hint += " The client had been removed, so `self.clients` no longer had its entry. Does `release` need that?"
    if is_changed:
        hint += " The client's entry had changed, so `self.clients` had the new one. Does `release` need the old one?"
    if (client, story[0][0]) in account.repeated:
        hint += (
            " `carry` had been called twice, as the API allows. Does each call add something that `release` removes "
            "only once?"
        )
    return hint


def _last_release(account: Account, lingering: Lingering) -> str:
    """Return the name of the call after which the client was seen to linger."""
    return next((note["what"] for _, note in account.finished if note["at"] == lingering.released_ns), "release")


def for_not_serving(accounts: Iterable[Account], client: str, at_ns: int) -> str:
    """Return the likely reason that no gateway serves a client."""
    stories = {account: account.story(client, at_ns) for account in accounts}
    account, story = max(stories.items(), key=lambda item: item[1][0][0] if item[1] else 0)
    steps = [step for _, step in story]
    # The library carries an unlisted client again, so the last `carry` may be too recent to have been omitted.
    recent = [step for _, step in account.steps.get(client, ())[-_STEPS_OF_TWO_CARRIES:]]
    if ClientStep.OMITTED in (*steps, *recent) and not account.has_probe:
        return (
            f"`endpoints` at {account.node} does not list {client} after `carry`. Either `carry` did not admit the "
            "client, which it must do every time, or `endpoints` omits clients."
        )
    if ClientStep.CARRIED in steps and ClientStep.RELEASE_CALLED not in steps:
        return (
            f"`carry` of {client} at {account.node} returned, but its packets do not pass. `carry` must admit the "
            "client every time, even after `release` or a restart."
        )
    if ClientStep.CARRY_CALLED in steps and ClientStep.CARRIED not in steps:
        return f"`carry` of {client} at {account.node} failed or did not return."
    unready = [f"{one.node} is not ready: {one.tick['why_not']}." for one in stories if one.tick["why_not"]]
    return " ".join(unready) or f"No gateway was asked to carry {client}. See the logs."
