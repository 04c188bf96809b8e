"""Signal handling for `raftstore run`."""

import asyncio
import logging
import os
import signal

from raftstore.node.node import Node
from raftstore.node.service_api import certificates_in_use
from raftstore.system.signals import survive_routine_signals

log = logging.getLogger("raftstore.cli.run")  # Operators filter their logs by this name.

SAME_SIGNAL_S = 1.0  # one stop signal can arrive twice: directly, and through the process group


class Signals:
    """Handles the signals of the process on the running event loop. SIGTERM and SIGINT set `stop`."""

    def __init__(self, stop: asyncio.Event) -> None:
        self.node: Node | None = None  # once it has started
        self._stop = stop
        self._first_stop_s = 0.0
        self._loop = loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGHUP, self._reload)
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._shut_down, number)
        for number in (signal.SIGUSR1, signal.SIGUSR2):
            loop.add_signal_handler(number, log.info, "the node ignores %s", number.name)

    def close(self) -> None:
        """Keep routine signals harmless until the process exits. A closing loop would restore their defaults."""
        for number in (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
            self._loop.remove_signal_handler(number)
        survive_routine_signals()

    def _reload(self) -> None:
        if self.node is None:
            log.info("received SIGHUP during startup, which uses the current certificates anyway")
        elif (certificates := certificates_in_use(self.node)) is None:
            log.info("received SIGHUP, but this node uses no certificates")
        else:
            log.info("received SIGHUP, reloading the certificates (changes to cluster.conf need a restart)")
            certificates.request_reload()

    def _shut_down(self, number: signal.Signals) -> None:
        if not self._stop.is_set():
            self._first_stop_s = self._loop.time()
            log.info("received %s, shutting down gracefully", number.name)
            self._stop.set()
        elif self._loop.time() - self._first_stop_s > SAME_SIGNAL_S:
            log.warning("received %s again, exiting immediately", number.name)
            os._exit(1)
