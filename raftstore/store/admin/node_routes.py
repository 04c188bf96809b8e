"""Defines the requests about a node, about what all nodes share, and about the audit trail."""

from __future__ import annotations

from raftstore import ops, status
from raftstore.store.admin import bodies, values
from raftstore.store.admin.routes import REJECTED, UNAVAILABLE, UNKNOWN, Answer, Route
from raftstore.store.admin.session_routes import CONSISTENCY_OF_READ
from raftstore.store.admin.values import Argument, checked, number_text
from raftstore.store.audit.read import PIECE_BYTES
from raftstore.store.transport.certs import OPERATOR, READ

TEXT = "text/plain"
BYTES = "application/octet-stream"
JSON_LINES = "application/x-ndjson"

# -- this node ---------------------------------------------------------------------------------------------------------

STATUS = Route(
    "getStatus",
    "GET",
    "/v1/status",
    READ,
    "Read what this node knows about itself and the cluster",
    Answer(200, "The status.", status.Status),
)
DRAIN = Route(
    "drainNode",
    "POST",
    "/v1/node/drain",
    OPERATOR,
    "Move all sessions away from this node",
    Answer(200, "How far the drain is.", status.DrainAnswer),
    description="The node takes no new sessions until it is restarted. The answer comes when the sessions have moved. "
    "Those of a sticky node cannot move, so it renews none any more, and answers at once.",
    takes={
        "end_in_ms": Argument(
            checked(ops.Number("end_in_ms")), "A sticky node ends all its sessions after so long.", nullable=True
        )
    },
    errors=(REJECTED, UNKNOWN),
)
DESCRIPTION = Route(
    "getOpenApi",
    "GET",
    "/v1/openapi.json",
    READ,
    "Read the description of this API",
    Answer(200, "An OpenAPI document.", dict),
    description="`raftstore openapi` prints the same without a node.",
)
NODE = (STATUS, DRAIN, DESCRIPTION)

_VERBOSE = {"verbose": Argument(values.FLAG_TEXT, "Whether to list each check even if all pass.", default=False)}
_HEALTHY = Answer(200, 'All checks pass. The last line is "ok".', media_type=TEXT)
_UNHEALTHY = UNAVAILABLE._replace(
    description='A check fails. The text has a line for each check, and then "not ok". A stopped node answers in JSON.',
    media_type=TEXT,
)
LIVEZ = Route(
    "getLiveness",
    "GET",
    "/livez",
    READ,
    "Check whether this process works",
    _HEALTHY,
    description="Its event loop turns, and its disk answers. A supervisor restarts the node if this check fails. So "
    "the check does not look at the majority, because a restart cannot bring that back.",
    takes=_VERBOSE,
    errors=(_UNHEALTHY,),
)
READYZ = Route(
    "getReadiness",
    "GET",
    "/readyz",
    READ,
    "Check whether operations that are sent here can succeed now",
    _HEALTHY,
    description="This check is for load balancers. For those that cannot show a certificate, a WireGuard gateway also "
    'answers it by plain HTTP on `wireguard.health_port`, only with "ok" or "not ok".',
    takes=_VERBOSE,
    errors=(_UNHEALTHY,),
)
METRICS = Route(
    "getMetrics",
    "GET",
    "/metrics",
    READ,
    "Read the metrics",
    Answer(200, "The metrics in the text format of Prometheus.", media_type=TEXT),
)
HEALTH = (LIVEZ, READYZ, METRICS)

ISOLATE = Route(
    "isolateNode",
    "POST",
    "/v1/debug/isolate",
    OPERATOR,
    "Cut this node off from others, for tests",
    Answer(200, "The node is cut off from these nodes, and from no others.", status.IsolateAnswer),
    description="Only a node that was started with `--debug-faults` has this path.",
    takes={"peers": Argument(values.NODE_IDS, "An empty list ends the fault.", required=True, example=["vpn-3"])},
    errors=(Answer(404, "The node was started without `--debug-faults`.", bodies.InvalidAnswer),),
)

# -- the cluster -------------------------------------------------------------------------------------------------------

_MAP_IN_FORCE = Answer(200, "The cluster map that is in force.", bodies.MapAnswer)
_MAP_EXAMPLE: bodies.ClusterMapJson = {
    "version": 2,
    "cluster_id": "5f0c1b7e9a3d4c62b8e1f04a7d92c635",
    "level": 2,
    "members": [
        {"node_id": "vpn-1", "address": "192.0.2.1:7401", "role": "voter", "weight": 2, "store_id": "8c1f3a9b0d2e4f67"}
    ],
    "settings": {"timing.lease_ttl_ms": 3_000},
}

MAP = Route(
    "getMap",
    "GET",
    "/v1/map",
    READ,
    "Read the cluster map",
    Answer(200, "The members, and the settings that all nodes share.", bodies.MapAnswer),
    description="The node answers from its own copy. After a `GET /v1/table` that is up to date.",
)
CHANGE_MAP = Route(
    "changeMap",
    "POST",
    "/v1/map",
    OPERATOR,
    "Change the cluster map",
    _MAP_IN_FORCE,
    description="The answer comes when the map is in force. If the change is not allowed now, or if somebody else was "
    "faster, the status is 503 and the reason CHANGE_REFUSED. A map without the key `revoked` keeps the "
    "revocations, and one with it replaces them. Likewise a map without `public_addresses` keeps the public "
    "addresses of the nodes that stay.",
    takes={
        "map": Argument(
            values.CLUSTER_MAP,
            "The whole present map with your change, and with a `version` that is higher by one.",
            required=True,
            example=_MAP_EXAMPLE,
        )
    },
    errors=(UNKNOWN,),
)
BOOTSTRAP = Route(
    "bootstrapCluster",
    "POST",
    "/v1/bootstrap",
    OPERATOR,
    "Bootstrap the cluster, unless that was done",
    _MAP_IN_FORCE,
    description="Ask any node, when all nodes of cluster.conf run on empty data directories.",
    errors=(UNKNOWN,),
)
FAILOVER = Route(
    "failoverNode",
    "POST",
    "/v1/failover",
    OPERATOR,
    "Take over all sessions of a node that is gone",
    Answer(200, "What became of the sessions.", status.FailoverAnswer),
    description="The living nodes get them by their weights. Until the lease of the lost node has ended, the reason of "
    "the rejection is OWNER_STILL_LIVE. The VPN of a gateway without a gate outlives the lease, so ask for its "
    "sessions only when you know that its VPN has stopped.",
    takes={"owner": Argument(values.NODE_ID, "The node that is gone.", required=True, example="vpn-3")},
    errors=(REJECTED, UNKNOWN),
)
TRANSFER = Route(
    "transferLeadership",
    "POST",
    "/v1/leader/transfer",
    OPERATOR,
    "Hand the leadership to another node",
    Answer(200, "Who leads now.", status.TransferAnswer),
    description="Ask the leader. Any other node answers with the status 503.",
    takes={"to": Argument(values.NODE_ID, "Without it, the best candidate leads.", nullable=True, example="vpn-2")},
)
SNAPSHOT = Route(
    "getSnapshot",
    "GET",
    "/v1/snapshot",
    OPERATOR,
    "Save the state of the whole cluster",
    Answer(200, "A file for `raftstore snapshot restore`, as a stream.", media_type=BYTES),
    description="One caller at a time gets it. A slow caller is cut off. Only the end of the file proves that it is "
    "whole, so check it with `raftstore snapshot inspect`.",
    takes={"consistency": CONSISTENCY_OF_READ},
    is_stream=True,
)
CLUSTER = (MAP, CHANGE_MAP, BOOTSTRAP, FAILOVER, TRANSFER, SNAPSHOT)

READ_TABLE = Route(
    "readTable",
    "GET",
    "/v1/table",
    READ,
    "Read the shared table",
    Answer(200, "A page of the table.", bodies.TablePage),
    takes={"consistency": CONSISTENCY_OF_READ, "after": Argument(values.ANY_TEXT, "The `next` of the page before.")},
)
CHANGE_TABLE = Route(
    "changeTable",
    "POST",
    "/v1/table",
    OPERATOR,
    "Change some entries of the shared table at once",
    Answer(200, "The change is committed.", bodies.TableVersion),
    description=f"A name is 1 to {ops.ID_CHARS_MAX} printable ASCII characters without spaces, and a value at most "
    f"{ops.TABLE_VALUE_BYTES_MAX} bytes. Names that begin with `gateway/` are reserved. One change holds "
    f"{ops.TABLE_CHANGES_MAX} names, and {ops.TABLE_CHANGE_BYTES_MAX} bytes of names and values. At protocol level 2 "
    f"it holds {ops.BULK_CHANGES_MAX} and {ops.BULK_CHANGE_BYTES_MAX}, unless `limits.entry_bytes_max` is below "
    f"{ops.BULK_ENTRY_BYTES_MIN}. The sticky strategy has no table.",
    takes={
        "expected_version": Argument(
            checked(ops.change_table.fields[0]), "The version that the table must have.", required=True, example=7
        ),
        "changes": Argument(
            values.TABLE_CHANGES,
            "The new value of each name in Base64, or null to remove the name.",
            required=True,
            example={"alice": "Cg==", "bob": None},
        ),
    },
    errors=(REJECTED, UNKNOWN),
)
TABLE = (READ_TABLE, CHANGE_TABLE)

# -- the audit trail ---------------------------------------------------------------------------------------------------

AUDIT_STREAM = Route(
    "streamAudit",
    "GET",
    "/v1/audit",
    READ,
    "Read audit events",
    Answer(200, "A stream with one JSON object on each line.", media_type=JSON_LINES, line=bodies.AuditEvent),
    description="A caller that stops reading is cut off. It can come back with the last `number` that it has.",
    takes={
        "after": Argument(number_text(0), "Only the events with a greater `number`.", default=0),
        "follow": Argument(values.FLAG_TEXT, "Whether to wait for new events, without an end.", default=False),
    },
    is_stream=True,
)
AUDIT_FILES = Route(
    "listAuditFiles",
    "GET",
    "/v1/audit/files",
    READ,
    "List the audit files of this node",
    Answer(200, "Their names and lengths.", bodies.AuditFiles),
)
AUDIT_PIECE = Route(
    "readAuditFile",
    "GET",
    "/v1/audit/files/{name}",
    READ,
    "Read a piece of an audit file",
    Answer(200, f"Up to {PIECE_BYTES >> 10} KiB of the file, as it is on the disk.", media_type=BYTES),
    in_path={
        "name": Argument(values.AUDIT_FILE_PART, "As the list has it.", True, example="audit-0000000000000001.jsonl")
    },
    takes={"offset": Argument(number_text(0), "Where in the file the piece begins.", default=0)},
    errors=(Answer(404, "The file is not here. It may have been archived or deleted just now.", bodies.InvalidAnswer),),
)
AUDIT_HEAD = Route(
    "getAuditHead",
    "GET",
    "/v1/audit/head",
    READ,
    "Let the node sign its newest chain head",
    Answer(200, "The signed head.", bodies.SignedHead),
)
AUDIT = (AUDIT_STREAM, AUDIT_FILES, AUDIT_PIECE, AUDIT_HEAD)
