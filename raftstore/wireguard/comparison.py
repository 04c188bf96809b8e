"""Compares a gateway with the clients' entries and with the other gateways, so that no failover has to find out.

| the gateway | is |
|---|---|
| has a key that no client expects | unable |
| has a key that fewer clients expect than another key | doubtful |
| serves nobody, and more gateways have another address or port than have its own | doubtful |
| differs from another one in any term, or forwards for fewer LANs | as fit as before, and warns |

Only the clients' entries prove who is right. A majority of gateways does not, so it takes no client from anybody.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice

from raftstore.config import WireguardTable
from raftstore.errors import Unavailable
from raftstore.gateway.checks import Fault
from raftstore.status import GatewayStatus
from raftstore.store.gateway_api import Fitness, GatewayApi
from raftstore.system.wording import counted
from raftstore.wireguard.kernel.forwarding import FurtherLan
from raftstore.wireguard.shared_settings import PUBLIC_KEY, ExpectedKeys, digest, pack, shared_settings_of, unpack

ENDPOINT_SETTINGS = ("address", "port")  # No client reaches a gateway that has wrong ones.
LANS = "lans"  # In a report this is no term. It lists the digests of the further LANs for which the gateway forwards.
REPORTED_LANS_MAX = 6  # The others do not compare further ones.

Digests = Mapping[str, Mapping[str, str]]  # of each other gateway, by the names of the terms


class Comparison:
    """The comparison of one gateway. Call `poll` in the event loop. Any thread may read the results."""

    def __init__(self, store: GatewayApi, settings: WireguardTable) -> None:
        self._store = store
        self._settings = settings
        self._expected_keys = ExpectedKeys()
        self._counted: Mapping[str, bytes] | None = None  # the entries from which the next one follows
        self._expected: Counter[str] = Counter()
        self.terms = ""  # for the gateway's report
        self.fault: Fault | None = None
        self.warnings: list[str] = []
        self.status = GatewayStatus()

    def poll(self, public_key: str, clients: Mapping[str, bytes], lans: Sequence[FurtherLan], *, is_idle: bool) -> None:
        """Compare anew, and let the next report tell this gateway's terms. `is_idle` says that it serves nobody."""
        terms = shared_settings_of(self._settings, public_key)
        own = {name: digest(text) for name, text in terms.items()}
        forwarded = islice((digest(str(lan.network)) for lan in lans if lan.is_forwarded()), REPORTED_LANS_MAX)
        self.terms = pack({**own, LANS: ",".join(forwarded)})
        others = self._reported()
        differing = {name: ids for name in own if (ids := _differing(name, own[name], others))}
        self.fault = self._unexpected_key(public_key, clients) or (_outvoted_setting(own, others) if is_idle else None)
        self.warnings = [self._about(name, ids) for name, ids in differing.items()] + list(_about_lans(lans, others))
        self.status = GatewayStatus(settings=terms, differs_in=list(differing))

    def _reported(self) -> Digests:
        with contextlib.suppress(Unavailable):  # A node that does not run knows no other gateway.
            return {node_id: unpack(report.terms) for node_id, report in self._store.reports_of_others().items()}
        return {}

    def _unexpected_key(self, public_key: str, clients: Mapping[str, bytes]) -> Fault | None:
        if clients is not self._counted:
            self._counted = clients
            self._expected = self._expected_keys.count(clients.values())
        served = self._expected[public_key]
        if served >= max(self._expected.values(), default=0):
            return None
        whose = f"{counted(self._expected.total() - served, 'client')} of {self._expected.total()}"
        problem = (
            f"{self._settings.key} is not the key expected by {whose}; install the bundle or copy the file "
            "from where they were added or the key was rotated, and restart this gateway"
        )
        return Fault(problem, Fitness.DOUBTFUL if served else Fitness.UNABLE)

    def _about(self, name: str, node_ids: Iterable[str]) -> str:
        what = f"the key in {self._settings.key}" if name == PUBLIC_KEY else f"wireguard.{name}"
        remedy = "make it the same on all gateways, and restart the ones that you change"
        return f"{what} differs from the one on {' and '.join(node_ids)}; {remedy}"


def _differing(name: str, own: str, others: Digests) -> list[str]:
    return sorted(node_id for node_id, reported in others.items() if reported.get(name, own) != own)


def _outvoted_setting(own: Mapping[str, str], others: Digests) -> Fault | None:
    for name in ENDPOINT_SETTINGS:
        votes = Counter([own[name], *(reported[name] for reported in others.values() if name in reported)])
        if votes[own[name]] < max(votes.values()):
            return Fault(f"most gateways have a different wireguard.{name}, so clients may not reach this one")
    return None


def _about_lans(lans: Iterable[FurtherLan], others: Digests) -> Iterator[str]:
    """A machine that routes of its own accord, as each former VPN server does, forwards for all its cards."""
    for lan in (lan for lan in lans if not lan.is_forwarded()):
        wanted = digest(str(lan.network))
        if ids := sorted(
            node_id for node_id, reported in others.items() if wanted in reported.get(LANS, "").split(",")
        ):
            yield (
                f"clients reach {lan.network} through {' and '.join(ids)}, but this gateway does not forward from "
                f"{lan.interface}; add that network to wireguard.networks on all gateways, or disable forwarding there"
            )
