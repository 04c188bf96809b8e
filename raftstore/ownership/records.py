"""The records that make up the replicated state: sessions, nodes, parameters, and the results of recent operations.

Records are immutable. Each transition of a session creates a new one, whose `state_version` is one higher, so a result
or a snapshot that holds the old record is unaffected.
"""

from typing import Any, Final, NamedTuple

from raftstore.members import ADDRESS_CHOICES, ClusterMap
from raftstore.protocol.ops import TOKEN_DIGEST_BYTES, TOKENS_MAX, Choice, Field, Number
from raftstore.types import POLICIES, Binding, Reason, Session, SessionState, with_value

Params = dict[str, int | str]

_CENTURY_MS: Final = 3_153_600_000_000

# The cluster map settings that the machine obeys, each with its valid range and its default. All numbers are integers,
# because two machines could round a fraction differently.
PARAMS: Final[tuple[tuple[Field, int | str], ...]] = (
    (Choice("client_addresses", ADDRESS_CHOICES), ADDRESS_CHOICES[0]),
    (Number("clock_resume_max_ms", 0, _CENTURY_MS), 86_400_000),
    (Number("freeze_timeout_ms", 1, _CENTURY_MS), 10_000),
    (Number("lease_ttl_ms", 1, 86_400_000), 3_000),
    (Number("max_clock_drift_ppm", 0, 1_000_000), 10_000),
    (Choice("partition_policy", POLICIES), "deny"),
    (Number("reattach_window_ms", 1, _CENTURY_MS), 120_000),
    (Number("sessions_max", 1, 1_000_000_000), 2_000_000),
    (Number("short_lease_ms", 0, 86_400_000), 0),
    (Number("tombstone_keep_ms", 1, _CENTURY_MS), 86_400_000),
    (Number("ttl_max_ms", 1, _CENTURY_MS), 604_800_000),
)
DEFAULTS: Final[Params] = {param.name: value for param, value in PARAMS}

# The values of SessionState, as the plain integers that records hold.
ATTACHED: Final = 1
RECOVERING: Final = 2
FROZEN: Final = 3
TERMINATED: Final = 4
_STATES: Final = {int(state): state for state in SessionState}  # much faster than SessionState(number)
STATE_NAMES: Final[tuple[str | None, ...]] = (None, *(state.name for state in SessionState))

_new: Final = tuple.__new__  # creates a NamedTuple faster than its own constructor does

REATTACH_WINDOW: Final = "REATTACH_WINDOW"  # the reason for ending a session whose client did not return in time

# This many results per node are remembered for duplicate operations. An older operation gets REQUEST_EXPIRED.
REMEMBERED_OPS_MAX = 131_072


def params_of(cluster_map: ClusterMap) -> Params:
    """Return the machine's parameters from the settings of a cluster map.

    Each has the name of its setting without the table, such as `lease_ttl_ms` for `timing.lease_ttl_ms`. A setting that
    is missing or invalid gets its default, because the machine must handle whatever the log holds.
    """
    given = {name.rpartition(".")[2]: value for name, value in cluster_map.settings}
    return {p.name: given[p.name] if p.allows(given.get(p.name)) else default for p, default in PARAMS}


def lease_length_ms(params: Params) -> int:
    """Return how long the machine considers a lease valid: its length plus the clock drift, rounded up.

    The leaseholder counts from an earlier moment and subtracts the drift, so it stops acting before the machine
    considers the lease expired. `docs/concepts/never-two.md` has the whole argument.
    """
    ttl_ms = int(params["lease_ttl_ms"])
    drift_ppm = int(params["max_clock_drift_ppm"])
    return ttl_ms + -(-ttl_ms * drift_ppm // 1_000_000)


class SessionRecord(NamedTuple):
    """A session as one transition left it. Times are milliseconds of cluster time."""

    session_id: str
    state: int
    owner: str
    epoch: int
    state_version: int
    binding: str | None  # "transport_id\nproto\nremote". Valid while ATTACHED, and the last known binding afterwards.
    created_at_ms: int
    expires_at_ms: int  # when its TTL expires; once it is TERMINATED, when the machine may forget it
    reattach_by_ms: int | None  # while RECOVERING
    freeze_by_ms: int | None  # while FROZEN
    target: str | None  # while FROZEN
    reason: str | None  # why it is detached, frozen or terminated
    owner_inc: int  # The owner's process that last acquired, bound, released or froze it. A renewal does not change it.
    nonce: int  # the highest nonce that a reattach has named
    transferred: bool  # while FROZEN: whether the target is already the owner
    policy: str  # what happens when the owner is lost: with "deny" the session waits, with "terminate" it ends
    owned_since: int  # index of the log entry that gave the session its owner
    # While TERMINATED: its last owner may still act until this time, because it may not know that the session has
    # ended. This is cluster time excluding resume batches (`StateMachine.jumped_ms`), because a new leader's estimate
    # cannot make a lease expire.
    fence_until_ms: int = 0
    value: bytes | None = None  # data for its next owner. A packed record without a value ends before this field.
    tokens: bytes | None = None  # the digests of its spent tokens, concatenated. Likewise omitted when absent.
    # True if hosts renew its TTL while it has a live handle. None, and so omitted, if the TTL is a deadline. It is an
    # instruction to hosts only: the machine ends each session whose TTL has expired.
    is_lasting: bool | None = None


# A record seen as a plain tuple, for speed. Compiled code that reads a number from a SessionRecord and writes it into
# another one allocates a new object. From a plain tuple it passes the same object on.
Row = tuple[Any, ...]
VERSION_AT: Final = 4  # the positions of some fields in a row
CREATED_AT: Final = 6
EXPIRES_AT: Final = 7
NONCE_AT: Final = 13
OWNED_SINCE_AT: Final = 16
VALUE_AT: Final = 18
TOKENS_AT: Final = 19
LASTING_AT: Final = 20


def stored_fields(record: Row, begin: int = 0) -> Row:
    """Return a record's fields from `begin` on, as they are packed.

    From the value on, the last fields take no space if they are None, so all releases pack such a record identically.
    """
    end = len(record)
    while end > VALUE_AT and record[end - 1] is None:
        end -= 1
    return record[begin:end]


def spent_proofs(record: SessionRecord) -> int:
    """Return a number that grows whenever this life of the session spends a counter or a token. It begins at 0."""
    return record.nonce + len(record.tokens or b"") // TOKEN_DIGEST_BYTES


def why_stale(record: SessionRecord, nonce: int | None, token: bytes | None) -> Reason | None:
    """Return why the session cannot accept this proof of freshness, or None. `token` is a digest."""
    if nonce is not None and nonce <= record.nonce:
        return Reason.REPLAY_DETECTED
    spent = record.tokens
    if token is None or spent is None:
        return None
    if any(spent.startswith(token, at) for at in range(0, len(spent), TOKEN_DIGEST_BYTES)):
        return Reason.REPLAY_DETECTED
    return Reason.TOKENS_EXHAUSTED if len(spent) >= TOKENS_MAX * TOKEN_DIGEST_BYTES else None


def attached(old: SessionRecord, owner: str, epoch: Any, owner_inc: Any, binding: str, nonce: Any) -> SessionRecord:
    """Return the session's next record: bound to a transport of `owner`."""
    row: Row = old
    return _new(
        SessionRecord,
        (
            old.session_id, ATTACHED, owner, epoch, old.state_version + 1, binding, row[CREATED_AT], row[EXPIRES_AT],
            None, None, None, None, owner_inc, nonce, False, old.policy, row[OWNED_SINCE_AT], 0, row[VALUE_AT],
            row[TOKENS_AT], row[LASTING_AT],
        ),
    )  # fmt: skip


def with_next_value(old: SessionRecord, value: bytes | None) -> SessionRecord:
    """Return the session's next record: the same, but with this value. `_replace` would take twice as long."""
    fields: list[Any] = list(old)
    fields[VERSION_AT] += 1
    fields[VALUE_AT] = value
    return _new(SessionRecord, fields)


def recovering(
    old: SessionRecord, owner: str, epoch: Any, owner_inc: Any, reattach_by_ms: int, reason: str | None
) -> SessionRecord:
    """Return the session's next record: without a transport. The client may reattach until `reattach_by_ms`."""
    row: Row = old
    return _new(
        SessionRecord,
        (
            old.session_id, RECOVERING, owner, epoch, old.state_version + 1, old.binding, row[CREATED_AT],
            row[EXPIRES_AT], reattach_by_ms, None, None, reason, owner_inc, row[NONCE_AT], False, old.policy,
            row[OWNED_SINCE_AT], 0, row[VALUE_AT], row[TOKENS_AT], row[LASTING_AT],
        ),
    )  # fmt: skip


class NodeRecord(NamedTuple):
    """A node as the machine knows it: its current process, and how long older processes may still act."""

    node_id: str
    incarnation: int
    lease_until_ms: int  # The current process's lease has expired once cluster time reaches this.
    fence_until_ms: int  # Until then, an older process of this node may still act for its sessions.
    draining: bool  # The node accepts no new sessions.
    left: bool  # The current process has stopped permanently.
    former: tuple[int, ...]  # the incarnations of the last few older processes, newest last
    # These two are 0 in a cluster without a short lease, and then a packed record ends before them.
    lease_index: int = 0  # the entry that granted the lease, while that lease can be ended early
    firm_until_ms: int = 0  # No lease is ended early before this, after a new cluster map or a resume (`nodes.py`).
    lost_index: int = 0  # the last entry that recorded a loss of the node (`nodes.py`), or 0


Op = list[Any]  # a well-formed operation: [number, seq, deadline_ms, ...fields], see `raftstore/protocol/ops.py`
Result = tuple[Reason | None, SessionRecord | None]
"""Why the machine refused an operation, or None, and the session after the change or at the refusal."""


def join_binding(fields: list[str] | tuple[str, ...] | None) -> str | None:
    """Return the stored form of a binding, which must be valid."""
    return None if fields is None else "\n".join(fields)


def to_binding(stored: str | None) -> Binding | None:
    """Return the public form of a stored binding."""
    return None if stored is None else _new(Binding, stored.split("\n"))


def to_session(record: SessionRecord) -> Session:
    """Return the public form of a session's record."""
    row: Row = record
    (
        session_id, state, owner, epoch, state_version, binding, created_at_ms, expires_at_ms, reattach_by_ms,
        freeze_by_ms, target, reason, _, _, _, policy, _, _, value, _, _,
    ) = row  # fmt: skip
    last_binding = to_binding(binding)
    session: Session = _new(
        Session,
        (
            session_id, _STATES[state], owner, epoch, state_version, last_binding if state == ATTACHED else None,
            created_at_ms, expires_at_ms, reattach_by_ms, freeze_by_ms, target, reason, policy, last_binding,
        ),
    )  # fmt: skip
    return session if value is None else with_value(session, value)


def acts_until_ms(node: NodeRecord | None) -> int:
    """Return when the last lease of any process of the node expires. After that, none of them can act as an owner."""
    return 0 if node is None else max(node.lease_until_ms, node.fence_until_ms)


def may_act_ms(node: NodeRecord | None, now_ms: int) -> int:
    """Return how much longer the node, or a previous process of it, may act as an owner."""
    return 0 if node is None else max(node.lease_until_ms, node.fence_until_ms, now_ms) - now_ms


def is_lost(node: NodeRecord | None, now_ms: int) -> bool:
    """Return whether no process of the node can still act as an owner, because all their leases have expired."""
    return acts_until_ms(node) <= now_ms


class Remembered:
    """The results of one process's recent operations, by `seq`. A repeated operation gets the original result."""

    __slots__ = ("low_seq", "results")

    def __init__(self, low_seq: int = 0, results: dict[int, Result] | None = None) -> None:
        self.low_seq = low_seq
        self.results: dict[int, Result] = {} if results is None else results

    def forget_below(self, low_seq: int) -> None:
        """Forget all results below `low_seq`, because the node has received them.

        A number that is lower than before comes from an old message, and changes nothing.
        """
        if low_seq <= self.low_seq:
            return
        results = self.results
        if low_seq - self.low_seq <= len(results):  # Do whichever takes fewer steps.
            for seq in range(self.low_seq, low_seq):
                results.pop(seq, None)
        elif results:
            self.results = {seq: result for seq, result in results.items() if seq >= low_seq}
        self.low_seq = low_seq

    def make_room(self) -> None:
        """Forget the older half of the results if there are more than REMEMBERED_OPS_MAX. Call this before each group.

        A forgotten operation that arrives again is refused with REQUEST_EXPIRED, and so it never takes effect twice.
        """
        if len(self.results) > REMEMBERED_OPS_MAX:
            self.forget_below(sorted(self.results)[len(self.results) // 2])

    def copy(self) -> Remembered:
        """Return a copy that does not change with later operations."""
        return Remembered(self.low_seq, self.results.copy())
