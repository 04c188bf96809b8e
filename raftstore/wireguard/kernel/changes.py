"""Schedules checks of kernel state: soon after a notification, and periodically for changes that send none.

A notification only makes a check due, and the check reads everything that it needs, so an unrelated notification is
harmless. A check that fixes something triggers notifications itself. The next check finds nothing to fix, which ends
the cycle.

There is a minimum pause between checks. A storm of notifications therefore costs no more than polling at that rate, and
the same goes for a subject that this process cannot subscribe to.
"""

import contextlib
import math
import time
from collections import Counter
from collections.abc import Collection, Iterator

from raftstore.wireguard.kernel import routes
from raftstore.wireguard.kernel.notifications import Notifications, Subject

ASK_EVERY_S = 1.0  # how often a gateway asks whether a check is due
PAUSE_S = 4.0  # The minimum time between two checks of one kind, however many notifications arrive.
SWEEP_S = 60.0  # After this long, a check is due even without a notification.

ROUTING = (Subject.SETUP, Subject.LEARNED_ROUTES)  # everything that affects the result of `machine_routes`


class KernelChanges:
    """Counts changes to these subjects for several schedules. Only one thread may use them at a time."""

    def __init__(self, subjects: Collection[Subject], tunnel: str, inner: str) -> None:
        self._tunnel = tunnel
        self.notifications = Notifications(subjects, tunnel, inner)
        self._counts: Counter[Subject] = Counter()
        self._routes_at_s: set[float] = set()  # when `machine_routes` will reflect the notified changes

    def count(self, subjects: Collection[Subject]) -> int:
        """Return a number that grows when one of these subjects may have changed. This never blocks.

        A large routing table is not reread immediately, so its changes count only once a check can see them.
        """
        news = self.notifications.news()
        self._counts.update(news - {Subject.LEARNED_ROUTES})
        self._routes_at_s.update(routes.reused_until_s(self._tunnel, s) for s in ROUTING if s in news)
        if visible := {at_s for at_s in self._routes_at_s if at_s <= time.monotonic()}:
            self._routes_at_s -= visible
            self._counts[Subject.LEARNED_ROUTES] += 1
        return sum(self._counts[subject] for subject in subjects)


class CheckSchedule:
    """Decides when one kind of check is due. The first one is due immediately."""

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
        self._seen: int | None = None  # the change count when the last check started, if that check settled them
        self._is_hurried = False
        self._ended_s = -math.inf

    def hurry(self) -> None:
        """Make a check due now, even if one is in progress."""
        self._is_hurried = True

    def repeat(self) -> None:
        """Make a check due after the pause, as a notification does."""
        self._seen = None

    def is_due(self) -> bool:
        """Return whether to run the check now."""
        rested_s = time.monotonic() - self._ended_s
        if self._is_hurried or rested_s >= self.sweep_s:
            return True
        return rested_s >= self.pause_s and self._seen != self._changes.count(self._subjects)

    @contextlib.contextmanager
    def checking(self) -> Iterator[None]:
        """Wrap a check. A change during the check makes another one due, and so does an exception."""
        self._is_hurried = False
        self._seen = self._changes.count(self._subjects)
        try:
            yield
        except BaseException:
            self.repeat()
            raise
        finally:
            self._ended_s = time.monotonic()
