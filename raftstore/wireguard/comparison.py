"""Compares a gateway with the client entries and the other gateways, so that a mismatch shows before a failover.

| the gateway | is |
|---|---|
| has a key that no client expects | unable |
| has a key that fewer clients expect than another key | doubtful |
| serves no clients, and its address or port is in the minority | doubtful |
| differs from another one in any shared setting, or forwards for fewer LANs | as fit as before, and warns |

Only the client entries prove which gateway is right. A majority of gateways does not, so it never takes clients away
from a gateway.
"""

import contextlib
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice

from raftstore.config import WireguardTable
from raftstore.errors import Unavailable
from raftstore.gateway.checks import Fault
from raftstore.node.gateway_api import Fitness, GatewayApi
from raftstore.status import GatewayStatus
from raftstore.system.wording import counted, listed
from raftstore.wireguard.kernel.forwarding import ExtraLan
from raftstore.wireguard.shared_settings import (
    ANNOUNCE,
    PUBLIC_KEY,
    ExpectedKeys,
    digest,
    pack,
    shared_settings_of,
    unpack,
)

ENDPOINT_SETTINGS = ("address", "port")  # Clients cannot reach a gateway that has these wrong.
LANS = "lans"  # Not a setting: in a report, it lists the digests of the extra LANs that the gateway forwards for.
REPORTED_LANS_MAX = 5  # LANs beyond this many are not compared.

Digests = Mapping[str, Mapping[str, str]]  # by node id, then by setting name


class Comparison:
    """Runs the comparison for one gateway. Call `poll` from the event loop. Any thread may read the results."""

    def __init__(self, store: GatewayApi, settings: WireguardTable, *, has_announce_program: bool = False) -> None:
        self._store = store
        self._has_announce_program = has_announce_program
        self._settings = settings
        self._expected_keys = ExpectedKeys()
        self._counted: Mapping[str, bytes] | None = None  # the entries that `_expected` was computed from
        self._expected: Counter[str] = Counter()
        self.terms = ""  # for the gateway's report
        self.fault: Fault | None = None
        self.warnings: list[str] = []
        self.status = GatewayStatus()

    def poll(self, public_key: str, clients: Mapping[str, bytes], lans: Sequence[ExtraLan], *, is_idle: bool) -> None:
        """Compare again, and update the settings for the next report. `is_idle` means that no client is served."""
        terms = shared_settings_of(self._settings, public_key, has_announce_program=self._has_announce_program)
        own = {name: digest(text) for name, text in terms.items()}
        forwarded = islice((digest(str(lan.network)) for lan in lans if lan.is_forwarded()), REPORTED_LANS_MAX)
        self.terms = pack({**own, LANS: ",".join(forwarded)})
        others = self._reported()
        differing = {name: ids for name in own if (ids := _differing(name, own[name], others))}
        self.fault = self._unexpected_key(public_key, clients) or (_outvoted_setting(own, others) if is_idle else None)
        self.warnings = [self._about(name, ids) for name, ids in differing.items()] + list(_about_lans(lans, others))
        self.status = GatewayStatus(settings=terms, differs_in=list(differing))

    def _reported(self) -> Digests:
        with contextlib.suppress(Unavailable):  # A node that is not running knows of no other gateways.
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
            "from where they were added or the key was rotated, and restart this gateway; to change the key, "
            "then run `raftstore wireguard rotate-key`"
        )
        return Fault(problem, Fitness.DOUBTFUL if served else Fitness.UNABLE)

    def _about(self, name: str, node_ids: Iterable[str]) -> str:
        if name == ANNOUNCE:
            own = "has an" if self._has_announce_program else "has no"
            return f"it {own} announce program, unlike {listed(node_ids)}; give one to all gateways or to none"
        what = f"the key in {self._settings.key}" if name == PUBLIC_KEY else f"wireguard.{name}"
        remedy = "make it the same on all gateways, and restart the ones that you change"
        return f"{what} differs from the one on {listed(node_ids)}; {remedy}"


def _differing(name: str, own: str, others: Digests) -> list[str]:
    return sorted(node_id for node_id, reported in others.items() if reported.get(name, own) != own)


def _outvoted_setting(own: Mapping[str, str], others: Digests) -> Fault | None:
    for name in ENDPOINT_SETTINGS:
        votes = Counter([own[name], *(reported[name] for reported in others.values() if name in reported)])
        if votes[own[name]] < max(votes.values()):
            return Fault(f"most gateways have a different wireguard.{name}, so clients may not reach this one")
    return None


def _about_lans(lans: Iterable[ExtraLan], others: Digests) -> Iterator[str]:
    """Yield a warning for each LAN that other gateways forward, but this one does not.

    A machine with forwarding enabled globally, like any former VPN server, forwards on all its interfaces.
    """
    for lan in (lan for lan in lans if not lan.is_forwarded()):
        wanted = digest(str(lan.network))
        if ids := sorted(
            node_id for node_id, reported in others.items() if wanted in reported.get(LANS, "").split(",")
        ):
            yield (
                f"clients reach {lan.network} through {listed(ids)}, but this gateway does not forward from "
                f"{lan.interface}; add that network to wireguard.networks on all gateways, or disable forwarding there"
            )
