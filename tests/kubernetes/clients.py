"""Clients of the example servers. Like a Service, they open connections only to pods that are ready."""

import http.client
import itertools
import socket
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from http import HTTPStatus

from raftstore.testing.waiting import wait_until
from tests.kubernetes.cluster import NODES, PATIENCE_S, POLL_S

ANSWER_S = 30  # A client gives a connection up after this long. A node refuses or answers much sooner.
SILENCE_S = 1  # how long a replaced connection gets to prove that it is still served
PAUSE_S = 0.5  # between two actions of one client


class Lines:
    """A connection to examples/pod_server.py. Its methods raise OSError if the server does not serve it."""

    def __init__(self, address):
        self._socket = socket.create_connection((address, 4500), SILENCE_S)
        self._reader = self._socket.makefile()
        self.credentials = None

    def ask(self, line, within_s=ANSWER_S):
        self._socket.settimeout(within_s)
        self._socket.sendall(f"{line}\n".encode())
        answer = self._reader.readline()
        while answer.startswith("leave "):  # These clients stay, so that the drain has to move them.
            answer = self._reader.readline()
        if answer and not answer.startswith("bye "):
            return answer.strip()
        raise ConnectionResetError("the server has closed the connection")

    def log_in(self):
        self.credentials = self.ask("login")
        return self.credentials.split()[0]

    def confirm(self):
        """The server checks its handle after it has read a line, and before it answers."""
        self.ask("ping")

    def close(self):
        self._reader.close()
        self._socket.close()


class Stream:
    """The same for examples/web_worker.py."""

    def __init__(self, address):
        self._connection = http.client.HTTPConnection(address, 8000, timeout=SILENCE_S)
        self._connection.connect()
        self._connection.sock.settimeout(ANSWER_S)
        self._response = None

    def log_in(self):
        session_id = uuid.uuid4().hex
        self._connection.request("GET", f"/{session_id}")
        self._response = self._connection.getresponse()
        if self._response.status != HTTPStatus.OK:
            raise ConnectionRefusedError("the server has refused the login")
        return session_id

    def confirm(self):
        with suppress(http.client.IncompleteRead):
            if self._response.readline():
                return
        raise ConnectionResetError("the server has ended the stream")

    def close(self):
        self._connection.close()


class Clients:
    """At each pod, one client logs in again and again, and one holds its session. With `Lines`, another one roams."""

    def __init__(self, cluster, protocol):
        self.logins = []  # the time and the session id of each that was acknowledged
        self.held = set()  # the pods at which a client holds a session now
        self.dropped = []  # the pods that have ended such a session, although nobody had asked them to stop
        self.moves = 0
        self.overlaps = []  # the moves after which the previous connection was still served
        self._cluster = cluster
        self._protocol = protocol
        self._stop = threading.Event()
        self._threads = ThreadPoolExecutor(2 * len(NODES) + 1)
        jobs = itertools.product((self._log_in, self._hold), NODES)
        self._jobs = [self._threads.submit(self._at_each_pod, job, name) for job, name in jobs]
        if protocol is Lines:
            self._jobs.append(self._threads.submit(self._roam))

    def close(self):
        self._stop.set()
        self._threads.shutdown()
        self._raise_errors()

    def _raise_errors(self):
        for job in self._jobs:
            if job.done():
                job.result()

    def wait_until_served(self, pods):
        """Return when each pod holds a session, a new login has succeeded, and the roaming client has moved."""
        logins, moves = len(self.logins), self.moves

        def are_served():
            self._raise_errors()
            has_moved = self.moves > moves or self._protocol is not Lines
            return self.held >= {pod.uid for pod in pods} and len(self.logins) > logins and has_moved

        wait_until(are_served, within_s=PATIENCE_S, poll_s=POLL_S)

    def longest_gap_s(self, since):
        times = sorted([since, *(when for when, _ in self.logins if when > since)])
        return max(later - earlier for earlier, later in itertools.pairwise(times))

    def _ready_pod(self, name):
        pod = self._cluster.pod(name)
        return pod if pod is not None and pod.is_ready else None

    def _at_each_pod(self, job, name):
        while not self._stop.wait(PAUSE_S):
            if pod := self._ready_pod(name):
                with suppress(OSError), closing(self._protocol(pod.address)) as connection:
                    job(pod, connection)

    def _log_in(self, pod, connection):
        session_id = connection.log_in()
        self.logins.append((time.monotonic(), session_id))

    def _hold(self, pod, connection):
        """A node without a majority loses its lease, and then this session's handle ends."""
        self._log_in(pod, connection)
        self.held.add(pod.uid)
        try:
            while not self._stop.wait(PAUSE_S):
                connection.confirm()
        except OSError:
            if self._cluster.is_kept(pod):
                self.dropped.append(pod.name)
        finally:
            self.held.remove(pod.uid)

    def _roam(self):
        """Continue one session at each pod in turn. Once the new handle has answered, the previous one must not."""
        current = None
        for counter, name in enumerate(itertools.cycle(NODES), start=1):
            if self._stop.wait(PAUSE_S):
                break
            pod = self._ready_pod(name)
            new = pod and self._connect(pod, current, counter)
            if new and current:
                with suppress(OSError), closing(current):
                    self.overlaps.append((name, current.ask("ping", SILENCE_S)))
                self.moves += 1
            current = new or current
        if current:
            current.close()

    def _connect(self, pod, previous, counter):
        """Return a connection whose handle has been live, or None."""
        connection = None
        try:
            connection = Lines(pod.address)
            if previous is None:
                self._log_in(pod, connection)
            else:
                connection.credentials = previous.credentials
                connection.ask(f"{previous.credentials} {counter}\nping")
        except OSError:
            if connection:
                connection.close()
            return None
        return connection
