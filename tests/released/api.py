"""The HTTP API of a node, called with the standard library alone, so that no `Client` can hide a change."""

import base64
import contextlib
import http.client
import json
import socket
from typing import Any, NamedTuple

from raftstore.testing.waiting import wait_until

PATIENCE_S = 90.0  # Only a failing test waits this long.
CALL_WAIT_S = 45.0
POLL_S = 0.1


def until(condition, what):
    """Return the first true result of the condition, or raise TimeoutError, which names `what`."""
    return wait_until(condition, what, within_s=PATIENCE_S, poll_s=POLL_S, error=TimeoutError)


def binding(number):
    return {"transport_id": f"t{number}", "proto": "udp", "remote": f"198.51.100.{number % 250 + 1}:51820"}


def as_value(text):
    """Return a session value as the API takes and shows it."""
    return base64.b64encode(text.encode()).decode()


def stored_part(session):
    """Return a session without the fields that the answering node adds to it."""
    return {key: value for key, value in session.items() if key != "preferred_owner"}


class Answer(NamedTuple):
    status: int | None  # None if there was no response
    text: str

    @property
    def body(self) -> Any:
        """The JSON value, or an empty object if the text is something else."""
        try:
            return json.loads(self.text)
        except ValueError:
            return {}


class Api:
    """The API of one node. `address` is the path of a Unix socket, or with `tls` a pair of host and port."""

    def __init__(self, node_id, address, tls=None):
        self.node_id = node_id
        self._address = address
        self._tls = tls

    def call(self, method, path, body=None):
        """Send one request, and return the response, whatever its status."""
        with contextlib.closing(http.client.HTTPConnection("localhost")) as connection:
            if self._tls is None:
                connection.sock = socket.socket(socket.AF_UNIX)
            else:
                connection.sock = self._tls.wrap_socket(socket.socket(), server_hostname=self._address[0])
            connection.sock.settimeout(CALL_WAIT_S)
            try:
                connection.sock.connect(self._address)
                content = None if body is None else json.dumps(body)
                connection.request(method, path, content, {"Content-Type": "application/json"})
                response = connection.getresponse()
                return Answer(response.status, response.read().decode(errors="replace"))
            except (OSError, http.client.HTTPException) as problem:
                return Answer(None, str(problem))

    def decided(self, method, path, body=None):
        """Like `call`, but retry after 503, which means that the request had no effect."""

        def attempt():
            answer = self.call(method, path, body)
            return answer.status != 503 and answer

        return until(attempt, f"{self.node_id} is available for {method} {path}")

    def must(self, method, path, body=None):
        """Return the JSON answer to a request that has to succeed."""
        answer = self.decided(method, path, body)
        assert answer.status == 200, f"{self.node_id} answers {method} {path} with {answer.status}: {answer.text}"
        return answer.body

    def change(self, session, verb, **arguments):
        """Change a session, and return its new state."""
        body = {"expected_version": session["state_version"], **arguments}
        return self.must("POST", f"/v1/sessions/{session['session_id']}/{verb}", body)["session"]

    def status(self):
        """Return the status of the node, which is empty if it does not answer."""
        return self.call("GET", "/v1/status").body

    def sessions(self):
        """Return all sessions by id, including everything acknowledged before this call."""
        self.decided("GET", "/v1/sessions/nobody")  # The list is a local read. This one is linearizable.
        found, query = {}, ""
        while True:
            page = self.must("GET", f"/v1/sessions?limit=1000{query}")
            found |= {session["session_id"]: stored_part(session) for session in page["sessions"]}
            if page["next"] is None:
                return found
            query = f"&after={page['next']}"

    def events(self):
        """Return the audit events that are not archived, by number, up to the newest one that was applied."""
        newest = self.must("GET", "/v1/status")["event_seq"]

        def read():
            lines = self.decided("GET", "/v1/audit?after=0&follow=0").text.splitlines()
            events = {event["number"]: event for event in map(json.loads, lines) if event["event"] != "AuditGap"}
            return max(events, default=0) >= newest and events

        return until(read, f"the audit trail of {self.node_id} has event {newest}")
