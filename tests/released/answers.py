"""The part of the surface that running nodes show: fields, statuses, JSON keys, exit statuses, events and metrics.

The nodes of a release and of this checkout are taken through the same steps.
"""

import re

from tests.released.api import binding, until
from tests.released.cluster import Cluster
from tests.released.facts import ANY, completed, json_facts
from tests.released.names import has_command, route_facts

SESSION = "/v1/sessions/s1"
# Each step has a name, an operation and its fields. In order, they make up the life of one session.
OPERATIONS = [
    ("create", "create", {"binding": binding(1), "ttl_ms": 600_000, "policy": "deny", "timeout_ms": 20_000}),
    ("create again", "create", {}),
    ("reattach", "reattach", {"expected_version": 1, "binding": binding(2), "nonce": 5}),
    ("reattach with an old nonce", "reattach", {"expected_version": 2, "binding": binding(2), "nonce": 5}),
    ("renew with a wrong version", "renew", {"expected_version": 9, "ttl_ms": 600_000}),
    ("renew", "renew", {"expected_version": 2, "ttl_ms": 600_000}),
    ("detach", "detach", {"expected_version": 3, "reason": "ROAMING"}),
    ("resume of what was not moved", "resume", {"expected_version": 4}),
    ("detach without a version", "detach", {}),
    ("attach", "attach", {"binding": binding(3)}),
]
BINDING = "--binding t1 udp 198.51.100.7:51820"
# vpn-1 leads when these start.
COMMANDS = [
    "status",
    f"session create c1 {BINDING} --ttl 1h --node vpn-1",
    "session create c1 --node vpn-1",
    f"session reattach c1 -e 1 {BINDING} --nonce 2 --node vpn-1",
    "session renew c1 -e 2 --ttl 2h --node vpn-1",
    "session detach c1 -e 9 --node vpn-1",
    "session get c1",
    "session get nobody",
    "session explain c1",
    "session list",
    "session migrate c1 -e 3 --to vpn-2 --node vpn-1",
    f"session attach c2 {BINDING} --node vpn-1",
    "session create c3 --node vpn-1",
    "session terminate c3 -e 1 --operator",
    "route alice",
    "config check",
    "config show",
    "config set sessions.sessions_max 54321",
    "member list",
    "audit tail --lines 5",
    "audit verify",
    "audit owner s1",
    "wal verify data/vpn-1",
    "wal dump data/vpn-1 --last 3",
    "snapshot save saved.snap",
    "snapshot inspect saved.snap",
    "wireguard add alice --config gateways.conf",
    "wireguard list --config gateways.conf",
    "wireguard remove alice --config gateways.conf",
    "leader transfer --to vpn-2",
    "drain --node vpn-3",
]
METRICS_AFTER_TROUBLE = ("raftstore_event_total", "raftstore_fenced_sessions_total")  # They depend on timing.


class Observer:
    """Asks the nodes of one tree, and collects facts about their answers."""

    def __init__(self, tree):
        self.facts = []
        self._tree = tree
        self._routes = sorted(route for _, route in route_facts(tree))

    def watch_shared_cluster(self):
        with Cluster(self._tree) as cluster:
            cluster.write_gateways_conf()
            cluster.begin(self._tree)
            cluster.make_leader("vpn-1")
            self._request_fields(cluster.api["vpn-1"])
            self._operations(cluster)
            self._events(cluster.api["vpn-1"])
            for api in cluster.api.values():
                self._metrics(api)
            self._type(cluster, COMMANDS)
            self._lose_nodes(cluster)

    def watch_sticky_node(self):
        with Cluster(self._tree, "--nodes", 1, "--strategy", "sticky") as cluster:
            cluster.begin(self._tree)
            api = cluster.api["vpn-1"]
            self._ask(api, "sticky: create with the caller's id", "POST", "/v1/sessions/alice/create", {})
            self._ask(api, "sticky: create without an id", "POST", "/v1/sessions", {})
            self._ask(api, "sticky: GET /v1/status", "GET", "/v1/status")
            self._metrics(api)

    def _request_fields(self, api):
        """A node answers an unknown field with the list of known ones, and does nothing."""
        for route in self._routes:
            method, path = re.sub(r"{.*?}", "x", route).split()
            if method == "HEAD":
                continue
            answer = api.call("GET", f"{path}?zzz=1") if method == "GET" else api.call(method, path, {"zzz": 1})
            if answer.status == 400 and (known := re.search(r"\bknown(?::| are) (.*)", answer.body["problem"])):
                fields = set(known[1].split(", ")) - {"none"}
                self.facts += [("route", route, f"takes {field}") for field in fields]

    def _operations(self, cluster):
        owner, other = cluster.api["vpn-1"], cluster.api["vpn-2"]
        for name, verb, body in OPERATIONS:
            self._ask(owner, name, "POST", f"{SESSION}/{verb}", body)
        version = {"expected_version": owner.must("GET", SESSION)["session"]["state_version"]}
        self._ask(other, "failover from a living owner", "POST", f"{SESSION}/failover", version)
        self._ask(other, "detach at another node", "POST", f"{SESSION}/detach", version)
        self._ask(owner, "get of an unknown session", "GET", "/v1/sessions/nobody")
        self._ask(owner, "create without a binding", "POST", "/v1/sessions/s2/create", {})
        logout = {"expected_version": 1, "reason": "LOGOUT", "operator": True}
        self._ask(owner, "terminate", "POST", "/v1/sessions/s2/terminate", logout)
        self._ask(owner, "create of an ended session", "POST", "/v1/sessions/s2/create", {})
        self._ask(owner, "outcome of an unknown operation", "GET", "/v1/ops/vpn-1:0000000000000001:1")
        for route in self._routes:
            method, path = route.replace("{session_id}", "s1").split()
            if method == "GET" and not re.search(r"audit|snapshot|metrics|{op_id}", path):
                for api in cluster.api.values():
                    self._ask(api, route, method, path)
        self._ask(owner, "migrate", "POST", f"{SESSION}/migrate", {**version, "to": "vpn-3"})
        until(lambda: owner.must("GET", SESSION)["session"]["state"] != "FROZEN", "vpn-3 resumes the session")

    def _lose_nodes(self, cluster):
        api = cluster.api["vpn-1"]
        cluster.make_leader("vpn-1")
        cluster.kill("vpn-3")
        self._type(cluster, ["status"], ", when one node of three is dead")
        cluster.kill("vpn-2")
        until(lambda: api.status()["role"] != "leader" and not api.status()["quorum"], "vpn-1 has stepped down")
        self._note("create without a quorum", api.call("POST", "/v1/sessions/s3/create", {"timeout_ms": 500}))
        self._metrics(api)
        self._type(cluster, ["status", "session create c9 --node vpn-1 --timeout 2"], ", without a quorum")

    def _ask(self, api, name, method, path, body=None):
        self._note(name, api.decided(method, path, body))

    def _note(self, name, answer):
        path = ("answer", name)
        self.facts.append((*path, f"has the status {answer.status}"))
        if answer.body:
            self.facts += json_facts(path, answer.body)
        if answer.body.get("reason"):
            self.facts.append((*path, f"has the reason {answer.body['reason']}"))

    def _type(self, cluster, commands, situation=""):
        endings = cluster.type(self._tree, [f"{line} -o json" for line in commands])
        for line, ending in zip(commands, endings, strict=True):
            words = line.split()
            command = words[:2] if has_command(self._tree, " ".join(words[:2])) else words[:1]
            path = ("output", " ".join(["raftstore", *command]), f"as `{line}`{situation}")
            self.facts.append((*path, f"exits with {ending.status}"))
            for value in ending.values():
                self.facts += json_facts(path, value)

    def _events(self, api):
        for event in api.events().values():
            self.facts.append(("audit event", event["event"]))
            self.facts += [("audit field", key) for key in event]

    def _metrics(self, api):
        text = api.decided("GET", "/metrics").text
        for name, kind in re.findall(r"^# TYPE (raftstore_\w+) (\w+)", text, re.MULTILINE):
            if name not in METRICS_AFTER_TROUBLE:
                samples = re.findall(rf"^{name}(?:_bucket)?(?:{{(.*)}})? ", text, re.MULTILINE)
                labels = re.findall(r'(\w+)="', " ".join(samples)) if samples else [ANY]
                self.facts.append(("metric", name, f"is a {kind}"))
                self.facts += [("metric", name, "label", label) for label in labels]


def answer_facts(tree):
    """Return all facts of this file about the tree."""
    observer = Observer(tree)
    observer.watch_shared_cluster()
    observer.watch_sticky_node()
    return completed(observer.facts)
