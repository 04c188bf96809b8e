"""Makes the nodes of a release store every kind of data, stops them, and records what they held.

Most kinds of data are written twice, because a node reads a snapshot and the log after it with different code.
"""

import itertools
import json
import re
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

from raftstore.protocol.ops import RELEASE_LEVEL
from tests.released import audit_files
from tests.released.api import as_value, binding, until
from tests.released.names import has_command, route_facts

NONCE = 7
SHORT_TTL_MS = 1
AUDIT_FILES_MIN = 3  # The two newest files are never archived or compressed.
ROUNDS_MAX = 500
FRESH_ENTRIES = 150  # A snapshot is fresh for this many log entries, which is more than one round adds.
BACKUP = "saved.snap"
HAND_OVERS = {"take", "replace", "end", "keep"}  # the operations of level 5


@dataclass
class Written:
    """What a cluster held. A part is empty if the release lacks that feature."""

    level: int = 0  # the protocol level
    sessions: dict = field(default_factory=dict)  # for each node, its sessions by id
    events: dict = field(default_factory=dict)  # for each node, its audit events by number
    with_nonce: list = field(default_factory=list)  # sessions that have seen NONCE
    table: dict = field(default_factory=dict)
    wireguard_clients: dict = field(default_factory=dict)
    settings: dict = field(default_factory=dict)
    backup: dict = field(default_factory=dict)  # the sessions in the file BACKUP
    audit_files: dict = field(default_factory=dict)
    first_events: dict = field(default_factory=dict)  # for each node, where `audit verify` says that its trail starts


def wireguard_clients(cluster, tree):
    """Return the key and the addresses of each client, as the command line of the tree reads them from the table."""
    rows = json.loads(cluster.run(tree, "wireguard", "list", "--config", "gateways.conf", "-o", "json"))["clients"]
    return {row["client"]: (row["public_key"], row["addresses"]) for row in rows}


class Writer:
    def __init__(self, cluster, released):
        self._cluster = cluster
        self._released = released
        self._routes = {route for _, route in route_facts(released)}
        self._first = cluster.api[cluster.ids[0]]
        self._serving = cluster.ids  # the nodes that have an API
        self._has_level_3 = False  # with session values and the short lease
        self._has_level_5 = False  # with hand-overs in one operation, lasting sessions and compressed audit files
        self._numbers = itertools.count()
        self._written = Written()

    def write(self, *, kill, hold=None):
        """Bootstrap the cluster, fill it, and stop it with `kill -9` or gracefully. Return what it held."""
        cluster, written = self._cluster, self._written
        cluster.write_gateways_conf()
        cluster.begin(self._released, hold=hold)
        written.level = cluster.level()
        self._has_level_3 = written.level >= 3
        self._has_level_5 = written.level >= RELEASE_LEVEL
        if self._has_level_3 and not cluster.is_sticky:
            cluster.use_short_lease(self._released)
        self._change_shared_state("alice", {"kept": "AAH/", "changed": "b2xk", "removed": "eA=="}, sessions_max=54_321)
        written.with_nonce += self._round()
        self._hand_sessions_over()
        self._fill_until(self._has_closed_audit_files, "closes no audit file")
        if self._has_level_5:
            self._compress_and_archive()
        self._fill_until(self._has_fresh_snapshot, "writes no snapshot")
        snapshots = self._snapshots()

        if not self._has_level_5:
            self._archive()
        self._sign()
        self._hand_sessions_over()
        self._change_shared_state("bob", {"changed": "bmV3", "removed": None}, ttl_max_ms=500_000_000)
        if not cluster.is_sticky:
            self._fail_over_and_freeze()
        written.with_nonce += self._round()
        until(self._is_settled, "the short sessions have expired and the moved ones are resumed")
        self._note_shared_state()
        written.events = {node_id: self._events_not_archived(node_id) for node_id in self._serving}
        if kill:  # The audit files lag behind, so only the log may contain this round.
            written.with_nonce += self._round()
        else:
            self._save_backup()
        self._note_sessions()
        if kill:
            cluster.kill(*cluster.ids)
        else:
            cluster.stop(*cluster.ids)

        assert self._snapshots() == snapshots, "a later snapshot has left no log to replay"
        written.audit_files = audit_files.read_all(cluster)
        written.first_events = audit_files.verify(cluster, self._released)
        return written

    # --- sessions ----------------------------------------------------------------------------------------------------
    def _round(self):
        """Create some sessions on each node. Return those that have seen a nonce."""
        with ThreadPoolExecutor() as pool:
            return list(pool.map(self._make_sessions, self._serving))

    def _make_sessions(self, node_id):
        api = self._cluster.api[node_id]
        self._create(api, "unbound", ttl_ms=7_200_000)
        self._create(api, "short", binding=binding(1), ttl_ms=SHORT_TTL_MS)
        api.change(self._create(api, "detached", binding=binding(2)), "detach", reason="ROAMING")
        api.change(self._create(api, "renewed", binding=binding(3)), "renew", ttl_ms=86_400_000)
        api.change(self._create(api, "ended", binding=binding(4), policy="terminate"), "terminate", reason="LOGOUT")
        if self._has_level_3:
            self._create(api, "valued", binding=binding(12), value=as_value("first"))
            api.change(self._create(api, "revalued", value=as_value("first")), "set_value", value=as_value("second"))
        if not self._cluster.is_sticky:
            for other in self._serving:
                if other != node_id:
                    api.change(self._create(api, "moved", binding=binding(5)), "migrate", to=other)
        return api.change(self._create(api, "roamed", binding=binding(6)), "reattach", binding=binding(7), nonce=NONCE)

    def _create(self, api, kind, **arguments):
        if self._cluster.is_sticky and "POST /v1/sessions" in self._routes:  # The node generates the id.
            return api.must("POST", "/v1/sessions", arguments)["session"]
        while True:
            path = f"/v1/sessions/{kind}-{next(self._numbers):040}"  # Long ids fill the audit files sooner.
            if not self._cluster.is_sticky or api.must("GET", f"{path}/explain")["preferred_owner"] == api.node_id:
                return api.must("POST", f"{path}/create", arguments)["session"]

    def _hand_sessions_over(self):
        """Let workers move sessions between the first two nodes, with each operation of level 5."""
        if self._has_level_5 and not self._cluster.is_sticky:
            prefix = f"handed-{next(self._numbers)}-"
            self._released.ask("hand_overs.py", prefix, cwd=self._cluster.directory)
            events = self._first.events().values()
            assert {event["op"] for event in events if (event["session_id"] or "").startswith(prefix)} >= HAND_OVERS

    def _fill_until(self, is_enough, complaint):
        """Create sessions until the condition holds for each node."""
        for _ in range(ROUNDS_MAX):
            if all(map(is_enough, self._cluster.ids)):
                return
            self._round()
        raise AssertionError(f"{self._released.name} {complaint}")

    def _has_fresh_snapshot(self, node_id):
        """Return whether the next snapshot is so far away that everything that follows stays in the log."""
        newest = self._snapshots()[node_id]
        applied = self._cluster.api[node_id].status()["applied_index"]
        return newest is not None and applied - int(newest.name.partition("-")[0]) < FRESH_ENTRIES

    def _snapshots(self):
        """Return the newest snapshot of each node."""
        directory = self._cluster.directory
        return {
            node_id: max(directory.glob(f"data/{node_id}/snapshots/*.snap"), default=None)
            for node_id in self._cluster.ids
        }

    def _fail_over_and_freeze(self):
        """Take sessions over from the last node. Then restart it as a node that resumes nothing."""
        cluster, first = self._cluster, self._first
        *self._serving, last = cluster.ids
        orphans = [self._create(cluster.api[last], "orphan", binding=binding(8)) for _ in range(2)]
        cluster.stop(last)
        cluster.wait_ready(*self._serving)
        for orphan in orphans:
            self._take_over(f"/v1/sessions/{orphan['session_id']}")
        cluster.spawn(last, self._released.command("embedded_node.py", last))
        until(lambda: "The embedded node serves." in cluster.log(last), "the embedded node serves")
        first.change(self._create(first, "frozen", binding=binding(9)), "migrate", to=last)

    def _take_over(self, path):
        def succeeds():
            version = self._first.must("GET", path)["session"]["state_version"]
            body = {"expected_version": version, "binding": binding(10)}
            return self._first.call("POST", f"{path}/failover", body).status == 200

        until(succeeds, f"{path} is taken over")

    def _is_settled(self):
        def will_change(session):
            is_resumed = session["state"] == "FROZEN" and session["owner"] in self._serving
            return is_resumed or (is_short(session) and session["state"] != "TERMINATED")

        apis = [self._cluster.api[node_id] for node_id in self._serving]
        return not any(will_change(session) for api in apis for session in api.sessions().values())

    def _note_sessions(self):
        cluster, sessions = self._cluster, self._written.sessions
        states = {"ATTACHED", "RECOVERING", "TERMINATED"}
        if cluster.is_sticky:
            sessions |= {node_id: api.sessions() for node_id, api in cluster.api.items()}
        else:
            sessions |= dict.fromkeys(cluster.ids, self._first.sessions())
            states.add("FROZEN")
        for held in sessions.values():
            assert {session["state"] for session in held.values()} == states
            if self._has_level_3:
                values = {session.get("value") for session in held.values()}
                assert values == {None, as_value("first"), as_value("second")}

    # --- everything else ---------------------------------------------------------------------------------------------
    def _has(self, command):
        return has_command(self._released, command)

    def _run(self, *arguments):
        return self._cluster.run(self._released, *arguments)

    def _change_shared_state(self, client, changes, **settings):
        if self._cluster.is_sticky:
            return
        if "POST /v1/table" in self._routes:
            version = self._first.must("GET", "/v1/table")["version"]
            self._first.must("POST", "/v1/table", {"expected_version": version, "changes": changes})
        if self._has("wireguard add"):
            self._run("wireguard", "add", client, "--config", "gateways.conf")
        if self._has("config set"):
            for key, value in settings.items():
                self._run("config", "set", f"sessions.{key}", value)

    def _note_shared_state(self):
        written = self._written
        if self._cluster.is_sticky:
            return
        if "GET /v1/table" in self._routes:
            written.table = self._first.must("GET", "/v1/table")
        if self._has("wireguard list"):
            written.wireguard_clients = wireguard_clients(self._cluster, self._released)
            assert set(written.wireguard_clients) == {"alice", "bob"}
        if self._has("config set"):
            written.settings = self._first.must("GET", "/v1/map")["map"]

    def _audit_file_numbers(self, node_id):
        files = self._cluster.directory.glob(f"data/{node_id}/audit/audit-*")
        return {int(re.search(r"\d+", file.name)[0]) for file in files}

    def _has_closed_audit_files(self, node_id):
        return len(self._audit_file_numbers(node_id)) >= AUDIT_FILES_MIN

    def _compress_and_archive(self):
        """Leave compressed audit files both in the archive and in the data directory of each node."""

        def has_compressed_files(node_id):
            return any(self._cluster.directory.glob(f"data/{node_id}/audit/audit-*.gz"))

        self._fill_until(has_compressed_files, "compresses no audit file")
        self._archive()
        self._fill_until(has_compressed_files, "compresses no further audit file")

    def _archive(self):
        if self._has("audit archive"):
            self._run("audit", "archive")
            assert all(any(self._cluster.directory.glob(f"archive/{node_id}/*")) for node_id in self._cluster.ids)

    def _sign(self):
        if self._has("audit head"):
            (self._cluster.directory / audit_files.HEADS).write_text(self._run("audit", "head"))

    def _events_not_archived(self, node_id):
        """A node returns archived events only while it has them in memory. `audit verify` reads them in the archive."""
        oldest = min(self._audit_file_numbers(node_id))
        return {number: event for number, event in self._cluster.api[node_id].events().items() if number >= oldest}

    def _save_backup(self):
        if self._has("snapshot save"):
            self._run("snapshot", "save", BACKUP, "--node", self._first.node_id)
            self._written.backup = self._first.sessions()


def is_short(session):
    """Return whether the session is one of those that are set to expire immediately."""
    return session["expires_at_ms"] - session["created_at_ms"] == SHORT_TTL_MS
