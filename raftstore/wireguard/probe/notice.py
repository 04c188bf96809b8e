"""What a gateway reports to the others about probes: where to probe it, and what its own probes of them found.

The notice is a field in its report, so it is short. It changes only when a result does. Each release ignores the fields
and letters that a newer one has appended.
"""

import enum
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address

from raftstore.status import ProbeStep

Address = IPv4Address | IPv6Address

NAME_LENGTH = 6  # This many digits of a process's random name identify it in the notices of others.
PARSED_MAX = 64

_FAULTY = "faulty"


class ProbeCheck(enum.Enum):
    """One step of a probe, per IP version for steps inside the tunnel. Notices list results in this order."""

    HANDSHAKE = "handshake", 0
    TUNNEL_4 = "tunnel", 4
    TUNNEL_6 = "tunnel", 6
    FORWARDING_4 = "forwarding", 4
    FORWARDING_6 = "forwarding", 6
    VIRTUAL_IP = "virtual_ip", 0
    RETURN_PATH = "return_path", 0

    def __init__(self, step: ProbeStep, version: int) -> None:
        self.step = step
        self.version = version


OF_HOLDER = frozenset(
    {ProbeCheck.VIRTUAL_IP, ProbeCheck.RETURN_PATH}
)  # Only the holder of the virtual IP can pass these.
FORWARDING = frozenset({ProbeCheck.FORWARDING_4, ProbeCheck.FORWARDING_6})


class Result(enum.Enum):
    """What a prober knows about one check of one gateway."""

    PASSES = "+"
    WAVERS = "~"  # It passed before, and the last attempts failed, but too few of them to be sure.
    UNKNOWN = "?"
    FAILS = "-"
    REGRESSES = "!"  # It fails, and the prober knows that it has passed on some gateway.

    @property
    def has_passed(self) -> bool:
        """Whether the check counts as passed."""
        return self in (Result.PASSES, Result.WAVERS)

    @property
    def has_failed(self) -> bool:
        """Whether the check counts as failed."""
        return self in (Result.FAILS, Result.REGRESSES)


Results = Mapping[ProbeCheck, Result]  # A missing check is unknown.


@dataclass(frozen=True)
class Notice:
    """The notice of one process. Results name the process that they are about, so a restart invalidates them."""

    outer: Address  # where it is probed
    inner: tuple[Address, ...] = ()  # where it receives its own datagrams, one per IP version
    probe_addresses: tuple[Address, ...] = ()  # that a prober may use in its tunnel
    is_holder: bool = False  # whether it has announced the virtual IP
    results: Mapping[str, Results] = field(default_factory=dict)  # by process name
    controlled: Mapping[str, frozenset[ProbeCheck]] = field(default_factory=dict)  # failed, but the control arrived
    faults: frozenset[ProbeCheck] = frozenset()  # the failed checks known to be its own fault
    has_other_fault: bool = False  # whether a check other than the probes fails there

    def encode(self) -> str:
        """Return the text for the report."""
        found = (f"{name}{_letters(results)}" for name, results in sorted(self.results.items()))
        controlled = (f"{name}{_digits(checks)}" for name, checks in sorted(self.controlled.items()))
        fields = (
            str(self.outer),
            _words(self.inner),
            _words(self.probe_addresses),
            "holder" if self.is_holder else "",
            " ".join(found),
            " ".join(controlled),
            _digits(self.faults),
            _FAULTY if self.has_other_fault else "",
        )
        return ";".join(fields)


@lru_cache(maxsize=PARSED_MAX)
def read_notice(text: str) -> Notice | None:
    """Parse a notice. Returns None if it is missing or unreadable, in which case the gateway is not probed."""
    try:
        outer, inner, probe_addresses, role, found, *later = text.split(";")
        results = {word[:NAME_LENGTH]: _results(word[NAME_LENGTH:]) for word in found.split()}
        controlled, faults, health, *_ = later or ("", "", "")  # A stored report may end before these fields.
        return Notice(
            _address(outer),
            _addresses(inner),
            _addresses(probe_addresses),
            is_holder=role == "holder",
            results=results,
            controlled={word[:NAME_LENGTH]: _checks(word[NAME_LENGTH:]) for word in controlled.split()},
            faults=_checks(faults),
            has_other_fault=health == _FAULTY,
        )
    except ValueError:
        return None


def of_version(addresses: Iterable[Address], version: int) -> Address | None:
    """Return the first address of this IP version, or None."""
    return next((address for address in addresses if address.version == version), None)


def _letters(results: Results) -> str:
    return "".join(results.get(check, Result.UNKNOWN).value for check in ProbeCheck)


def _results(letters: str) -> Results:
    found = zip(ProbeCheck, map(Result, letters), strict=False)  # A newer release may have more checks.
    return {check: result for check, result in found if result is not Result.UNKNOWN}


def _digits(checks: Collection[ProbeCheck]) -> str:
    return "".join(str(number) for number, check in enumerate(ProbeCheck) if check in checks)


def _checks(digits: str) -> frozenset[ProbeCheck]:
    return frozenset(check for number, check in enumerate(ProbeCheck) if str(number) in digits)


def _words(addresses: Iterable[Address]) -> str:
    return " ".join(map(str, addresses))


def _addresses(words: str) -> tuple[Address, ...]:
    return tuple(map(_address, words.split()))


def _address(text: str) -> Address:
    return ip_address(ip_address(text).packed)  # strips the zone id, which can be any text
