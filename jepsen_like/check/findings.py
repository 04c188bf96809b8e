"""Checks the accounts of all gateways against the guarantees, and reports the violations."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from jepsen_like.check import hints
from jepsen_like.check.account import NEVER_NS, Account
from jepsen_like.checkers import dual_owner

TWO = "two gateways served one client"
REMOVED = "a removed client was served"
LINGERED = "a client was served after its release"
UNLISTED = "a hook's list omitted a client"
UNSERVED = "a client was not served in the end"
REFUSED = "a call that the API allows has failed"
KINDS = (TWO, REMOVED, LINGERED, UNLISTED, UNSERVED, REFUSED)  # most severe first

# After a removal, the gate opens for a new lease only once the client has left, so one lease would be enough.
REMOVAL_LEASES = 2


class Finding(NamedTuple):
    """One violation. Its sentence starts with the client's name."""

    kind: str
    client: str
    at_ns: int
    sentence: str
    hint: str


@dataclass
class Removal:
    """The interval in which a client was definitely removed, and when its removal was requested."""

    client: str
    asked_ns: int
    done_ns: int = NEVER_NS
    back_ns: int = NEVER_NS

    @property
    def is_done(self) -> bool:
        return self.done_ns != NEVER_NS


class Judge:
    """Examines the current state of the accounts. The list of `removals` grows while the check runs."""

    def __init__(self, accounts: Sequence[Account], removals: Sequence[Removal], lease_ms: int) -> None:
        self._accounts = {account.node: account for account in accounts}
        self._removals = removals
        self._lease_ns = lease_ms * 1_000_000
        self.changed: dict[str, str] = {}  # the checksum of the current entry, for each client whose entry was changed

    def findings(self, clients: Sequence[str]) -> list[Finding]:
        """Return the violations that no later event can undo."""
        two = [finding for client in clients for finding in self._two_gateways(client)]
        return [
            *two,
            *self._served_after_removal(),
            *self._served_after_release(clients),
            *self._omissions(),
            *self._refused_calls(),
        ]

    def _two_gateways(self, client: str) -> Iterator[Finding]:
        sights = [sight for account in self._accounts.values() for sight in account.sights(client)]
        for first, second in dual_owner.at_once(sights):
            at_ns = second.begin if second.is_exact else second.end  # `carry` may have come after the request.
            previous, later = sorted((first.node, second.node), key=lambda node: self._carried_ns(node, client, at_ns))
            length = f", for at least {_ms(min(first.end, second.end) - at_ns)}" if second.is_exact else ""
            sentence = f"{client} was served by {previous} and {later} at the same time{length}"
            yield Finding(TWO, client, at_ns, sentence, self._hint(previous, client, at_ns))

    def _carried_ns(self, node: str, client: str, at_ns: int) -> int:
        story = self._accounts[node].story(client, at_ns)
        return story[0][0] if story else 0

    def _served_after_removal(self) -> Iterator[Finding]:
        """A gateway without a gate may serve a removed client for as long as it is cut off, so it has no bound."""
        for removal in self._removals:
            due_ns = removal.done_ns + REMOVAL_LEASES * self._lease_ns
            for account in self._accounts.values():
                for sight in account.sights(removal.client) if account.is_gated else ():
                    at_ns = dual_owner.last_moment(sight)
                    if due_ns < at_ns and sight.end < removal.back_ns:
                        yield self.still_served(removal, account.node, at_ns)
                        break

    def _served_after_release(self, clients: Sequence[str]) -> Iterator[Finding]:
        for node, account in self._accounts.items():
            for lingering in account.lingerings:
                client, witness, released_ns, asked_ns = lingering
                if client in clients:
                    served = "served again" if lingering in account.returns else "still served"
                    late = f"{_ms(asked_ns - released_ns)} after `release` returned"
                    sentence = f"{client} was {served} by {node} {late}, according to {witness}"
                    yield Finding(LINGERED, client, asked_ns, sentence, self._hint(node, client, asked_ns))

    def _omissions(self) -> Iterator[Finding]:
        for node, account in self._accounts.items():
            for client, _, at_ns in account.proven_omissions():
                sentence = f"{client} was in the VPN of {node}, but two successive lists did not show it as `up`"
                yield Finding(UNLISTED, client, at_ns, sentence, hints.FOR_UNLISTED)

    def _refused_calls(self) -> Iterator[Finding]:
        for node, account in self._accounts.items():
            for note in account.refusals:
                client = note["client"]
                method = note["what"]
                state = "in the data path of" if method == "carry" else "not in the data path of"
                sentence = f"{client} was {state} {node}, and every `{method}` call for it failed"
                yield Finding(REFUSED, client, note["at"], sentence, hints.FOR_REFUSAL[method])

    def still_served(self, removal: Removal, node: str, at_ns: int) -> Finding:
        """Return the finding that this gateway served a removed client at this time."""
        client = removal.client
        sentence = f"{client} was still served by {node} {_ms(at_ns - removal.done_ns)} after it was removed"
        return Finding(REMOVED, client, at_ns, sentence, self._hint(node, client, at_ns))

    def unserved(self, client: str, at_ns: int) -> Finding:
        """Return the finding that no gateway serves this client."""
        sentence = f"{client} is not served by any gateway, although all nodes have been healthy for a while"
        return Finding(UNSERVED, client, at_ns, sentence, hints.for_not_serving(self._accounts.values(), client, at_ns))

    def _hint(self, node: str, client: str, at_ns: int) -> str:
        is_removed = any(one.client == client and one.asked_ns <= at_ns < one.back_ns for one in self._removals)
        account = self._accounts[node]
        is_changed = not self.has_current_entry(account, client)
        return hints.for_serving(account, client, at_ns, is_removed=is_removed, is_changed=is_changed)

    def has_current_entry(self, account: Account, client: str) -> bool:
        """Return False if the client's entry was changed, and this gateway has not carried it with the new one."""
        return client not in self.changed or self.changed[client] == account.entry_sums.get(client)


def _ms(nanoseconds: int) -> str:
    return f"{nanoseconds / 1e6:,.{1 if nanoseconds < 10**7 else 0}f} ms"
