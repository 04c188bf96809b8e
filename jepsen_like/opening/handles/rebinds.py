"""Scenes in which a handle records a new address of its client."""

from collections.abc import Awaitable

from jepsen_like.opening.handles.clients import WAYS, Client, Proof, Way, outcome_of
from jepsen_like.opening.handles.script import Script, scene
from jepsen_like.opening.handles.servers import Refusal, Server
from jepsen_like.opening.scenes import together
from jepsen_like.rules import handles as rules
from jepsen_like.rules.rule import Rule

REMOTES = ("192.0.2.2:4000", "192.0.2.3:4000", "192.0.2.4:4000")
HELD_RELEASE_S = 2.0  # The scene hurries it as soon as its rebind has an answer.


@scene(rules.REBIND, rules.REBIND_AND_SAVE, rules.REBOUND_HANDLE)
async def new_addresses(script: Script) -> None:
    """A handle rebinds alone, and then in a burst with saves. Its client then gets the next handle."""

    async def play(way: Way, server: Server) -> None:
        client = await Client.at(script, script.stage.home)
        await _rebind_alone(client, server)
        burst: list[Awaitable[str | None]] = []
        for remote in REMOTES:
            burst += [client.save(), client.use(client.handle, "rebind", remote=remote)]
        *_, saved, _ = await together(*burst)
        stored = (await client.get(server)).value
        client.require(rules.REBIND_AND_SAVE, stored == saved.encode(), f"its value is {stored!r}, and not {saved!r}")
        await _expect_address(client, server, REMOTES[-1], rules.REBIND_AND_SAVE)
        await client.move(way, server, rules.REBOUND_HANDLE)

    await together(*(play(way, server) for way in WAYS for server in script.stage.places))


@scene(rules.PROOF_UNSPENT)
async def counter_after_a_rebind(script: Script) -> None:
    """A client reconnects, rebinds, and reconnects at another node with the very next counter."""
    home, second = script.stage.home, script.stage.second
    client = await Client.at(script, home)
    await client.continue_with(await client.reconnect(home, Proof(counter=1)))
    await _rebind_alone(client, second)
    await client.expect_unspent(second, Proof(counter=2))


@scene(rules.LATE_REBIND)
async def late_rebind(script: Script) -> None:
    """A handle rebinds while its `on_release` holds up a roam, and again after the next handle has begun."""
    client = await Client.at(script, script.stage.home)
    old = client.handle

    async def require_refusal(when: str) -> None:
        outcome = await outcome_of(client.use(old, "rebind", remote=REMOTES[0]))
        if isinstance(outcome, Refusal) and not outcome.is_rejected:
            raise outcome
        client.require(rules.LATE_REBIND, isinstance(outcome, Refusal), f"{old} has rebound {when}")

    async def rebind_during_the_release() -> None:
        await client.wait_for_release()
        await require_refusal("during its release")
        await old.ask("hurry_release")

    await client.plan_release(takes_s=HELD_RELEASE_S)
    new, _ = await together(client.reconnect(script.stage.second), rebind_during_the_release())
    await client.continue_with(new)
    await require_refusal(f"after {new} began")


async def _rebind_alone(client: Client, reader: Server) -> None:
    await client.use(client.handle, "rebind", remote=REMOTES[0])
    await client.expect_live(rules.REBIND, "its rebind")
    await _expect_address(client, reader, REMOTES[0], rules.REBIND)


async def _expect_address(client: Client, reader: Server, remote: str, rule: Rule) -> None:
    """Expect that the cluster and the handle show this address under the old epoch, and the host no other handle."""
    handle = client.handle
    session = await client.get(reader)
    stored = (session.binding and session.binding.remote, session.epoch)
    due = (remote, handle.session.epoch)
    await client.expect(rule, stored == due, f"its address and epoch are {stored}, and not {due}")
    shown = await handle.ask("shown")
    is_same = (shown["remote"], shown["epoch"]) == due and shown["is_current"]
    await client.expect(rule, is_same, f"{handle} shows {shown}, although its address and epoch are {due}")


SCENES = [new_addresses, counter_after_a_rebind, late_rebind]
