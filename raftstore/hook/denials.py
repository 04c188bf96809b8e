"""The denials that the gateways of a hook share through the table. Nothing here has side effects.

Each gateway publishes what its own files deny, and all of them enforce the union. So only denials spread: a file that
is missing, old or damaged adds nothing, and the order in which an operator copies a file does not matter.

| entry | content |
|---|---|
| `denials/NODE` | the process that wrote it, the instances that were running, and those that had stopped |
| `denials/NODE/CHECKSUM` | a *page*: an instance, one of its files, and the digests of credentials that it denies |

A change adds its pages before it removes those that they replace, so no denial lapses in between.

**A denial holds at the instances of the same name,** because another one may have another authority, or other users. At
an instance that the denying gateway has never run, it holds if all instances of that gateway have it. Stopped ones
count too, or a restart would widen the denials of those that keep running.

**A stopped instance follows the running ones,** because it may have been renamed or removed for good. It gets each
denial that they all gain, and loses each that they all lose. If it returns, its own files count again.

**A denial outlives its gateway,** or a failover would lift it. But nobody can edit the files of a gateway that is down.
So a gateway that lifts a denial also lifts it for the instances that are not running. If one returns with its old file,
the denial returns too. The entries of a node that has left the cluster are deleted.
"""

import hashlib
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Set
from itertools import batched
from typing import NamedTuple

import orjson

from raftstore.hook.instances import CONFIGURATION, DIGEST_BYTES, Instance, Login
from raftstore.protocol.ops import TABLE_VALUE_BYTES_MAX

DENIALS = "denials/"

type Changes = dict[str, bytes | None]


class Origin(NamedTuple):
    """Where a denial is written."""

    gateway: str
    instance: str
    file: str


class Denial(NamedTuple):
    """One credential that one of this gateway's files denies."""

    instance: str
    file: str
    credential: bytes


class _Head(NamedTuple):
    run: str
    instances: list[str]
    stopped: list[str]  # the latest first
    follow: bool = True  # whether the stopped ones have followed the running ones. Those of 0.11.0 have not.


class SharedDenials:
    """The entries under DENIALS at one moment. It ignores those that it cannot parse."""

    def __init__(self, entries: Mapping[str, bytes]) -> None:
        self.entries = entries
        self._heads: dict[str, _Head] = {}
        self._pages: defaultdict[Origin, dict[str, Set[bytes]]] = defaultdict(dict)
        self._denied: defaultdict[str, dict[str, set[bytes]]] = defaultdict(dict)  # by gateway, and then by instance
        for name, value in entries.items():
            self._read(name, value)

    def _read(self, name: str, value: bytes) -> None:
        gateway = _gateway_of(name)
        label, _, digests = value.partition(b"\n")
        try:
            fields = orjson.loads(label)
        except ValueError:
            return
        match fields:
            case {"run": str(run), "instances": list(instances), "stopped": list(stopped)}:
                follow = "follow" in fields
                self._heads[gateway] = _Head(run, list(map(str, instances)), list(map(str, stopped)), follow)
            case {"instance": str(instance), "file": str(file)}:
                page = {digests[at : at + DIGEST_BYTES] for at in range(0, len(digests), DIGEST_BYTES)}
                self._pages[Origin(gateway, instance, file)][name] = page
                self._denied[gateway].setdefault(instance, set()).update(page)

    # --- what holds ---------------------------------------------------------------------------------------------------
    def origin_of(self, login: Login) -> Origin | None:
        """Return where this login is denied, or None."""
        for gateway in sorted(self._denied):
            if denied := self._denied_by(gateway, login.instance, login.credentials):
                return self._find(gateway, min(denied))
        return None

    def lacking(self, gateway: str) -> dict[Origin, int]:
        """Return how many denials of other gateways this one's own files lack, by where they are written."""
        missing: dict[bytes, Origin] = {}
        for origin, pages in sorted(self._pages.items()):
            written: set[bytes] = set().union(*pages.values()) if origin.gateway != gateway else set()
            for instance in self._running(gateway):
                absent = written - self._of(gateway, instance)
                missing = dict.fromkeys(self._denied_by(origin.gateway, instance, absent), origin) | missing
        return Counter(missing.values())

    def has_any(self, gateway: str) -> bool:
        """Return whether this gateway denies anybody."""
        return gateway in self._denied

    def is_current(self, gateway: str, run: str | None) -> bool:
        """Return whether this process of the gateway maintains its entries."""
        return gateway in self._heads and self._heads[gateway].run == run

    def _denied_by(self, gateway: str, instance: str, credentials: Set[bytes]) -> Set[bytes]:
        if gateway not in self._heads:  # Its first pages do not say which other instances it has.
            return frozenset()
        known = self._ever_run(gateway)
        for each in [instance] if instance in known else known:
            credentials = credentials & self._of(gateway, each)
        return credentials

    def _running(self, gateway: str) -> list[str]:
        return self._heads[gateway].instances if gateway in self._heads else []

    def _known(self, gateway: str) -> list[str]:
        return self._running(gateway) + self._heads[gateway].stopped if gateway in self._heads else []

    def _ever_run(self, gateway: str) -> set[str]:
        return {*self._known(gateway), *self._denied.get(gateway, {})}

    def _of(self, gateway: str, instance: str) -> Set[bytes]:
        return self._denied.get(gateway, {}).get(instance, frozenset())

    def _find(self, gateway: str, credential: bytes) -> Origin:
        pages = ((origin, page) for origin, pages in self._pages.items() for page in pages.values())
        return min(origin for origin, page in pages if origin.gateway == gateway and credential in page)

    # --- what a gateway must write ------------------------------------------------------------------------------------
    def withdrawn(self, gateway: str, instances: Mapping[str, Instance]) -> set[Denial]:
        """Return this gateway's published denials that its files certainly no longer have."""
        found: set[Denial] = set()
        for origin, pages in self._pages.items():
            instance = instances.get(origin.instance) if origin.gateway == gateway else None
            if instance is not None and not instance.unreadable & {origin.file, CONFIGURATION}:
                gone = set().union(*pages.values()) - instance.denials.get(origin.file, set())
                found.update(Denial(origin.instance, origin.file, credential) for credential in gone)
        return found

    def changes(
        self,
        gateway: str,
        instances: Mapping[str, Instance],
        *,
        lifted: Set[Denial],
        runs: Mapping[str, str],
        members: Collection[str],
    ) -> Changes:
        """Return what this gateway must write, in a safe order. `runs` has the processes of all live gateways."""
        wanted = self._gained_by_stopped(gateway, instances)  # first, because the other pages make them look old
        for origin, written in self._pages.items():
            wanted.setdefault(origin, set()).update(*written.values())
        for name, instance in instances.items():
            for file, credentials in instance.denials.items():
                wanted.setdefault(Origin(gateway, name, file), set()).update(credentials)
        self._lift(wanted, gateway, instances, lifted, runs)

        new: Changes = {}
        old: Changes = {name: None for name in self.entries if _gateway_of(name) not in members}
        for origin, credentials in wanted.items():
            if origin.gateway in members:
                present = self._pages.get(origin, {})
                pages = dict(self._paged(origin, credentials, present))
                new |= {name: value for name, value in pages.items() if name not in present}
                old |= {name: None for name in present if name not in pages}
        head = self._head(gateway, runs[gateway], instances)
        if self.entries.get(DENIALS + gateway) != head:
            new[DENIALS + gateway] = head
        return new | old

    def _gained_by_stopped(self, gateway: str, instances: Mapping[str, Instance]) -> dict[Origin, set[bytes]]:
        """Give each stopped instance what all running ones deny now, unless they already did."""
        stopped = self._ever_run(gateway) - instances.keys()
        if not stopped or not instances:
            return {}
        gained = set.intersection(*(set().union(*one.denials.values()) for one in instances.values()))
        if gateway in self._heads and self._heads[gateway].follow:
            gained -= set.intersection(*(self._earlier(gateway, name) for name in instances))
        files = instances[min(instances)].denials
        return {Origin(gateway, name, file): files[file] & gained for name in sorted(stopped) for file in files}

    def _earlier(self, gateway: str, instance: str) -> set[bytes]:
        """Return what an instance has denied so far. One with a new name may be any of the earlier ones."""
        names = [instance] if instance in self._known(gateway) else self._ever_run(gateway)
        return set().union(*(self._of(gateway, name) for name in names))

    def _head(self, gateway: str, run: str, running: Collection[str]) -> bytes:
        """It names as many stopped instances as fit."""
        head = _Head(run, sorted(running), [name for name in self._known(gateway) if name not in running])
        while len(value := orjson.dumps(head._asdict())) > TABLE_VALUE_BYTES_MAX and head.stopped:
            head.stopped.pop()
        return value

    def _lift(
        self,
        wanted: Mapping[Origin, set[bytes]],
        gateway: str,
        instances: Mapping[str, Instance],
        lifted: Set[Denial],
        runs: Mapping[str, str],
    ) -> None:
        stopped = [origin for origin in wanted if origin.gateway == gateway and origin.instance not in instances]
        dormant = [o for o in wanted if o.gateway != gateway and o.instance not in self._live(o.gateway, runs)]
        for name, file, credential in lifted:
            wanted[Origin(gateway, name, file)].discard(credential)
            left = [
                (each, path)
                for each, one in instances.items()
                for path in one.denials
                if credential in one.denials[path]
            ]
            if not left:
                for origin in stopped:
                    wanted[origin].discard(credential)
            # Nobody has lifted a denial that has moved to another file, or that the instance only had while stopped.
            if not any(each == name or path == file for each, path in left):
                for origin in dormant:
                    if origin.instance == name and not self._insists(origin.gateway, credential, runs):
                        wanted[origin].discard(credential)

    def _live(self, gateway: str, runs: Mapping[str, str]) -> list[str]:
        """Return the instances for which a gateway can speak now."""
        return self._running(gateway) if self.is_current(gateway, runs.get(gateway)) else []

    def _insists(self, gateway: str, credential: bytes, runs: Mapping[str, str]) -> bool:
        """Return whether a gateway has running instances, all of which deny this credential."""
        live = self._live(gateway, runs)
        return bool(live) and all(credential in self._of(gateway, name) for name in live)

    def _paged(
        self, origin: Origin, credentials: Set[bytes], present: Mapping[str, Set[bytes]]
    ) -> Iterator[tuple[str, bytes]]:
        """Full pages stay, so that one more revocation in a long list writes one page."""
        label = orjson.dumps({"instance": origin.instance, "file": origin.file}) + b"\n"
        size = (TABLE_VALUE_BYTES_MAX - len(label)) // DIGEST_BYTES
        rest = set(credentials)
        for name, page in sorted(present.items()):
            if len(page) == size and page <= rest:
                rest -= page
                yield name, self.entries[name]
        for digests in batched(sorted(rest), size, strict=False):
            value = label + b"".join(digests)
            yield f"{DENIALS}{origin.gateway}/{hashlib.sha256(value).hexdigest()[:16]}", value


def _gateway_of(name: str) -> str:
    return name.removeprefix(DENIALS).partition("/")[0]
