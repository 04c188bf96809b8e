"""Says when a look at the kernel is due: soon after a notification, and now and then for what sends none.

A notification only makes a look due, and the look reads all that it needs. So it does no harm if one is about something
else. A look that mends something causes notifications itself. The next look finds nothing to mend, and that ends it.

Two looks keep a pause. So a storm of notifications costs as much as polling at that pace, and so does a subject to
which this process cannot listen.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections import Counter
from collections.abc import Collection, Iterator

from raftstore.wireguard.kernel import routes
from raftstore.wireguard.kernel.notifications import Notifications, Subject

ASK_EVERY_S = 1.0  # how often a gateway asks whether a look is due
PAUSE_S = 4.0  # However many notifications come, the next look of one kind waits for so long.
SWEEP_S = 60.0  # After so long a look is due without a notification.

ROUTING = (Subject.SETUP, Subject.LEARNED_ROUTES)  # whatever changes the answer of `machine_routes`


class KernelChanges:
    """Counts the changes of these subjects for several schedules. Only one thread may use them at a time."""

    def __init__(self, subjects: Collection[Subject], tunnel: str, inner: str) -> None:
        self._tunnel = tunnel
        self.notifications = Notifications(subjects, tunnel, inner)
        self._counts: Counter[Subject] = Counter()
        self._routes_at_s: set[float] = set()  # when `machine_routes` will show the changes that were notified

    def count(self, subjects: Collection[Subject]) -> int:
        """Return a number that grows when one of these subjects may have changed. This never waits.

        A large routing table is not read again at once. So its changes count when a look can see them.
        """
        news = self.notifications.news()
        self._counts.update(news - {Subject.LEARNED_ROUTES})
        self._routes_at_s.update(routes.reused_until_s(self._tunnel, s) for s in ROUTING if s in news)
        if visible := {at_s for at_s in self._routes_at_s if at_s <= time.monotonic()}:
            self._routes_at_s -= visible
            self._counts[Subject.LEARNED_ROUTES] += 1
        return sum(self._counts[subject] for subject in subjects)


class CheckSchedule:
    """When one kind of look is due. The first one is due at once."""

    def __init__(
        self,
        changes: KernelChanges,
        subjects: Collection[Subject],
        *,
        pause_s: float | None = None,
        sweep_s: float | None = None,
    ) -> None:
        self._changes = changes
        self._subjects = subjects
        self.pause_s = PAUSE_S if pause_s is None else pause_s
        self.sweep_s = SWEEP_S if sweep_s is None else sweep_s
        self._seen: int | None = None  # the count of changes when the last look began, if that has settled them
        self._is_hurried = False
        self._ended_s = -math.inf

    def hurry(self) -> None:
        """Make a look due now, even if one is under way."""
        self._is_hurried = True

    def repeat(self) -> None:
        """Make a look due after the pause, as a notification does."""
        self._seen = None

    def is_due(self) -> bool:
        """Return whether to look now."""
        rested_s = time.monotonic() - self._ended_s
        if self._is_hurried or rested_s >= self.sweep_s:
            return True
        return rested_s >= self.pause_s and self._seen != self._changes.count(self._subjects)

    @contextlib.contextmanager
    def checking(self) -> Iterator[None]:
        """Enclose a look. What changes meanwhile makes another one due, and so does an exception."""
        self._is_hurried = False
        self._seen = self._changes.count(self._subjects)
        try:
            yield
        except BaseException:
            self.repeat()
            raise
        finally:
            self._ended_s = time.monotonic()
