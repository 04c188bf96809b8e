"""The Kubernetes that tests/kubernetes/with-cluster has started, and an operator who types commands for it."""

import http.client
import json
import os
import re
import ssl
import subprocess
from contextlib import closing
from http import HTTPStatus
from pathlib import Path
from typing import NamedTuple

from raftstore.testing.waiting import wait_until
from tests.kubernetes.page import HELPERS

NODES = ("vpn-1", "vpn-2", "vpn-3")
PATIENCE_S = 600  # A pod can wait for a name that is cached for 150 s.
POLL_S = 0.5
API_SERVER = ("10.244.0.1", 6443)
API_PORT = 7500
PODS = "/api/v1/namespaces/default/pods"
END_OF_COMMAND = re.compile(r"(?<![&|\\])\n")  # A line that ends in `&&`, `|` or a backslash continues.


class Pod(NamedTuple):
    name: str
    uid: str
    address: str | None
    is_ready: bool
    is_stopping: bool
    restarts: int


def pod_of(described):
    metadata, status = described["metadata"], described["status"]
    is_stopping = "deletionTimestamp" in metadata
    is_ready = any((one["type"], one["status"]) == ("Ready", "True") for one in status.get("conditions", ()))
    containers = [*status.get("initContainerStatuses", ()), *status.get("containerStatuses", ())]
    restarts = sum(container["restartCount"] for container in containers)
    return Pod(
        metadata["name"], metadata["uid"], status.get("podIP"), is_ready and not is_stopping, is_stopping, restarts
    )


class Cluster:
    def __init__(self, home):
        state = Path(os.environ["RAFTSTORE_KUBERNETES"])
        self.home = home
        self.directory = home / "vpn"  # The page's `init` creates it.
        self._tls = ssl.create_default_context(cafile=state / "cert.pem")
        self._token = (state / "tokens.csv").read_text().partition(",")[0]

    def type(self, commands):
        """Run each command, and return the output. Unlike `bash -e`, this also notices a failure before an `&&`."""
        lines = "".join(f"{line} || exit\n" for line in END_OF_COMMAND.split(commands) if line)
        done = subprocess.run(
            ["bash", "-o", "pipefail", "-c", HELPERS + lines],
            cwd=self.directory if self.directory.exists() else self.home,
            input="",
            text=True,
            capture_output=True,
        )
        assert done.returncode == 0, f"{commands}\n{done.stdout}{done.stderr}"
        return done.stdout

    def _call(self, method, path, body=None):
        """Call the API directly, because each start of kubectl costs too much CPU time for polling."""
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": "application/json"}
        with closing(http.client.HTTPSConnection(*API_SERVER, context=self._tls, timeout=PATIENCE_S)) as connection:
            connection.request(method, path, body and json.dumps(body), headers)
            response = connection.getresponse()
            return response.status, json.load(response)

    def pod(self, name):
        status, described = self._call("GET", f"{PODS}/{name}")
        assert status in (HTTPStatus.OK, HTTPStatus.NOT_FOUND), described
        return pod_of(described) if status == HTTPStatus.OK else None

    def pods(self):
        return [pod_of(described) for described in self._call("GET", f"{PODS}?labelSelector=app=vpn")[1]["items"]]

    def is_kept(self, pod):
        """Return whether nobody has asked this pod to stop."""
        now = self.pod(pod.name)
        return now is not None and now.uid == pod.uid and not now.is_stopping

    def evict(self, name):
        """Evict the pod as soon as the disruption budget allows it, as `kubectl drain` does."""

        def is_allowed():
            eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
            status, answer = self._call("POST", f"{PODS}/{name}/eviction", eviction)
            assert status in (HTTPStatus.CREATED, HTTPStatus.TOO_MANY_REQUESTS), answer
            return status == HTTPStatus.CREATED

        wait_until(is_allowed, within_s=PATIENCE_S, poll_s=POLL_S)

    def wait_until_ready(self, replacing=()):
        """Return the three pods when all are ready, and none is one of these."""
        old = {pod.uid for pod in replacing}

        def all_ready():
            pods = [pod for pod in self.pods() if pod.is_ready and pod.uid not in old]
            return pods if len(pods) == len(NODES) else None

        return wait_until(all_ready, within_s=PATIENCE_S, poll_s=POLL_S)

    def ask(self, name, command):
        """Run a command of raftstore in this pod, and return its JSON."""
        return json.loads(self.type(f"kubectl exec {name} -- raftstore {command} --output json"))

    def wait_until_names_are_current(self, name):
        """Return when commands in this pod reach all nodes, so DNS caches no previous address."""

        def all_answer():
            return all("unanswered" not in node for node in self.ask(name, "status")["nodes"])

        wait_until(all_answer, within_s=PATIENCE_S, poll_s=POLL_S)

    def accepting(self, holder):
        """Return the nodes whose API answers to the certificate and key that have this name in the directory."""
        tls = ssl.create_default_context(cafile=self.directory / "ca.pem")
        tls.check_hostname = False  # The pods' names do not resolve here.
        tls.load_cert_chain(self.directory / f"{holder}.pem", self.directory / f"{holder}.key")

        def accepts(pod):
            with closing(http.client.HTTPSConnection(pod.address, API_PORT, context=tls, timeout=PATIENCE_S)) as api:
                api.connect()  # A node that is down must not look like one that refuses.
                try:
                    api.request("GET", "/v1/status")
                    return api.getresponse().status == HTTPStatus.OK
                except ssl.SSLError, ConnectionError:
                    return False

        return tuple(pod.name for pod in self.wait_until_ready() if accepts(pod))

    def sessions_at(self, name):
        """Return the ids of all sessions that have not ended, as this node has them."""
        found, after = set(), ""
        while page := self.ask(name, f"session list --node {name} --limit 1000 {after}")["sessions"]:
            found |= {session["session_id"] for session in page if session["state"] != "TERMINATED"}
            after = f"--after={page[-1]['session_id']}"
        return found

    def describe(self):
        """Return what helps to explain a failure."""
        logs = [f"kubectl logs {pod.name} --all-containers --timestamps --tail 40" for pod in self.pods()]
        commands = ["kubectl get pods,pvc,jobs --output wide", "kubectl events | tail -40", *logs]
        return self.type("\n".join(f"echo '$ {command}'; {command} 2>&1 || true" for command in commands))
