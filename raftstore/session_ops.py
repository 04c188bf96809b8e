"""The operations on a session. A node and a client of its HTTP API offer the same methods.

`SessionOps` defines each method's arguments, defaults and documentation. A subclass implements `_do`, which gets an
operation to the ownership machine: a node proposes it to the cluster, and a client sends it to a node.

**A new argument for an operation.** A released operation never changes, so define a new one that has the argument. Only
an operation that is not released yet gets it as its last field in `raftstore/protocol/ops.py`, with `optional=True`.
Add it under the same name to the method in this file, with the default None, to `_MEANINGS` in
`raftstore/node/http/sessions.py`, and to the command in `raftstore/cli/session.py`. It takes effect in
`raftstore/ownership/transitions.py`, whose functions unpack all fields of their operation, so add it there too. Only
`migrate` and `attach` take effect elsewhere, because they consist of other operations. `Node._do` starts them. The
rules of `attach` have their own checker, `jepsen_like/checkers/attach_rules.py`.
"""

from abc import ABC, abstractmethod
from collections.abc import Awaitable

from raftstore.protocol import ops
from raftstore.protocol.plain import checked_type
from raftstore.types import Binding, Session

PROMISE_MS = 250  # how long `promise` holds a session by default
PROMISE_MAX_MS = 1_000  # the longest that a promise can delay a move: half the default operation timeout
PROMISED_FOR = ops.Number("for_ms", 0, PROMISE_MAX_MS)
PROMISED_EPOCH = ops.Number("epoch", optional=True)
AFTER_EVENT = ops.Number("after", high=ops.SEQ_MAX)
CONSISTENCY = ops.Choice("consistency", ("linearizable", "local"))  # of a read
_CREATE = ops.Flag("create")


class SessionOps(ABC):
    """The operations on one session. Each method returns the session exactly as this operation left it.

    Otherwise it raises an error whose class tells you whether the operation took effect:

    - `Rejected`: No. The cluster rejected it.
    - `Unavailable`: No, and it never will. The node refused it before proposing anything.
    - `OutcomeUnknown`: Maybe. No response arrived in time.
    - `InvalidArgument`: No. An argument is invalid, and nothing was sent.

    `expected_version` is the `state_version` that the session must have, as in a compare-and-swap. If two callers saw
    the same version, only one succeeds and the other is rejected. This makes it safe to retry with the same version.

    After `timeout_ms` milliseconds the cluster no longer accepts the operation. The default is `timing.op_timeout_ms`
    in cluster.conf.
    """

    @abstractmethod
    def _do(self, op: ops.Operation, fields: tuple[object, ...], timeout_ms: int | None) -> Awaitable[Session]:
        """Perform one operation. `fields` are in the order of `op.fields`, and None selects the default."""

    async def create(
        self,
        session_id: str | None = None,
        *,
        binding: Binding | None = None,
        ttl_ms: int | None = None,
        policy: str | None = None,
        expected_version: int | None = None,
        timeout_ms: int | None = None,
        value: bytes | None = None,
    ) -> Session:
        """Create a session, owned by the node that handles the call.

        If you omit `session_id`, the node generates an id that identifies it, so that load balancers can route by id.
        With the sticky strategy, the node generates every id and rejects any that you supply.

        With a `binding`, the session starts out ATTACHED. Without one, it is RECOVERING and waits for a `reattach`. The
        session expires after `ttl_ms` milliseconds unless it is renewed. The default is `sessions.ttl_default_ms` in
        cluster.conf.

        `policy` says what happens to the session when its owner is lost. With "deny" the session waits until the owner
        comes back or another node takes it over. With "terminate" it ends. Without `policy` the cluster's
        `partition_policy` applies.

        `value` holds whatever a later owner needs to continue the session, such as a key and a tunnel address. See
        `set_value`.

        The cluster remembers the id of a terminated session for `sessions.tombstone_keep_ms`. During that time,
        `create` is rejected with SESSION_TERMINATED unless you pass the session's final version as `expected_version`.
        In that case the session is revived: it keeps its last nonce, and its version and epoch continue from their
        previous values.
        """
        fields = (session_id, binding, ttl_ms, policy)
        if value is not None:
            if expected_version is None:
                return await self._do(ops.create_with_value, (*fields, value), timeout_ms)
            return await self._do(ops.revive_with_value, (*fields, expected_version, value), timeout_ms)
        if expected_version is None:
            return await self._do(ops.create, fields, timeout_ms)
        return await self._do(ops.revive, (*fields, expected_version), timeout_ms)

    async def attach(
        self,
        session_id: str,
        *,
        binding: Binding,
        nonce: int | None = None,
        timeout_ms: int | None = None,
        create: bool = False,
        expected_epoch: int | None = None,
        ttl_ms: int | None = None,
        policy: str | None = None,
        value: bytes | None = None,
    ) -> Session:
        """Make this node the owner of a session whose client has arrived here, whatever state the session is in.

        As needed, the node rebinds the session, asks its owner to hand it over, or takes it over once the owner's lease
        has expired.

        If the session does not exist or has ended, the call is rejected with SESSION_NOT_FOUND or SESSION_TERMINATED.
        With `create`, which suits a client that has just logged in, the node creates it instead. `ttl_ms`, `policy` and
        `value` apply only in that case. A session that ends during the call always gives SESSION_TERMINATED.

        With `expected_epoch` the session must have this epoch at the start of the call, or you get EPOCH_MISMATCH. Send
        the client `error.session.epoch` then, because a move changes the epoch too. A call with this argument never
        creates a session.

        A `nonce` must be greater than all previous ones, or you get REPLAY_DETECTED. Only the latest request may be
        retried, at the same node and with the same binding. If calls race, the highest nonce wins and the others get
        OWNERSHIP_CONFLICT. Without a nonce, a session that reached its owner less than five seconds ago stays there, so
        that a client whose packets reach two nodes does not bounce between them.

        If the session stays on another node, this raises `Rejected`, whose `owner` names that node and whose
        `retry_after_ms` says when to retry. If the session may still arrive, for example because its owner has not
        responded, this raises `OutcomeUnknown`. So does a call that has bound the session, if its time ends before the
        node may act for it. In that case call it again, or `get` the session; `outcome` only knows about an `attach`
        that took a single operation. If the owner's `on_release` outlasts the timeout, the retry gets the session.
        """
        _CREATE.validate(create)
        fields = (session_id, binding, nonce, create, expected_epoch, ttl_ms, policy, value)
        return await self._do(ops.attach, fields, timeout_ms)

    async def reattach(
        self,
        session_id: str,
        *,
        expected_version: int,
        binding: Binding,
        nonce: int | None = None,
        timeout_ms: int | None = None,
    ) -> Session:
        """Bind the session to another transport, which replaces the old one. Only the owner may do this.

        A `nonce` protects against replayed requests. It must be greater than every nonce that the session has seen,
        starting from 0. An id that the cluster has forgotten starts from 0 again, so have the client sign the session's
        epoch as well. A nonce must be below 2**53, which is enough for a timestamp in microseconds.
        """
        return await self._do(ops.reattach, (session_id, expected_version, binding, nonce), timeout_ms)

    async def detach(
        self, session_id: str, *, expected_version: int, reason: str = "DETACHED", timeout_ms: int | None = None
    ) -> Session:
        """Release the transport. The client may reattach within `sessions.reattach_window_ms`.

        The node stops acting for the session before it proposes the operation. If the cluster then rejects the
        operation, a program with `on_release` is notified that the session stays. Other programs have to `reattach` it.
        """
        return await self._do(ops.detach, (session_id, expected_version, reason), timeout_ms)

    async def renew(
        self, session_id: str, *, expected_version: int, ttl_ms: int | None = None, timeout_ms: int | None = None
    ) -> Session:
        """Set the session to expire `ttl_ms` milliseconds from now, regardless of how much time it had left.

        That is a deadline, which only a host with `keep_alive=True` renews.

        Without `ttl_ms`, the session gets `sessions.ttl_default_ms` from cluster.conf, or keeps its time if it has more
        left. No renewal gives it more than `sessions.ttl_max_ms`.
        """
        return await self._do(ops.renew, (session_id, expected_version, ttl_ms), timeout_ms)

    async def set_value(
        self, session_id: str, *, expected_version: int, value: bytes | None, timeout_ms: int | None = None
    ) -> Session:
        """Replace the value that the session carries, or remove it with None. Only the owner may do this.

        A value is at most 512 bytes. Every later owner finds it in `Session.value`, and it is deleted when the session
        ends. It never appears in the audit trail, the logs or the status page, and the `read` role cannot see it.
        However, every node's files and all backups store it unencrypted, so protect secrets with `Seal`.
        """
        return await self._do(ops.set_value, (session_id, expected_version, value), timeout_ms)

    async def migrate(
        self, session_id: str, *, expected_version: int, to: str, timeout_ms: int | None = None
    ) -> Session:
        """Hand the session over to the node `to`, which then has to `resume` it.

        The session loses its transport, and this node stops acting for it before the other node may start. The sticky
        strategy does not support migration.

        If the other node cannot take the session, the call raises `Rejected`. The session then stays with this node,
        but its client has to reattach. The error's `session` shows its current version.
        """
        return await self._do(ops.migrate, (session_id, expected_version, checked_type("to", to, str)), timeout_ms)

    async def resume(
        self,
        session_id: str,
        *,
        expected_version: int,
        binding: Binding | None = None,
        timeout_ms: int | None = None,
    ) -> Session:
        """Accept a session that another node has handed over to this one.

        Without a `binding` the session waits for a `reattach`. A session that is not resumed within
        `sessions.freeze_timeout_ms` also waits for one, at the new owner.
        """
        return await self._do(ops.resume, (session_id, expected_version, binding), timeout_ms)

    async def failover(
        self,
        session_id: str,
        *,
        expected_version: int,
        binding: Binding | None = None,
        automatic: bool = False,
        timeout_ms: int | None = None,
    ) -> Session:
        """Take over a session from a failed node. The node that handles the call becomes its owner.

        The failed node may act for the session until its lease expires, so until then the call is rejected with
        OWNER_STILL_LIVE. With `automatic`, the audit trail records that no person requested the failover.

        On a gateway without a gate, the VPN keeps running after the lease expires. A failover of its sessions is
        therefore always rejected with OWNERSHIP_CONFLICT, until an operator has stopped that VPN and ordered the
        takeover with `failover_all`.
        """
        return await self._do(ops.failover, (session_id, expected_version, binding, automatic), timeout_ms)

    async def terminate(
        self,
        session_id: str,
        *,
        expected_version: int,
        reason: str = "POLICY",
        operator: bool = False,
        timeout_ms: int | None = None,
    ) -> Session:
        """End the session. Its id can be reused after `sessions.tombstone_keep_ms`, or revived earlier by `create`.

        Only the owner may do this, unless `operator` is true. `reason` is a single word that is recorded in the audit
        trail.

        This returns once the end is committed. It does not wait until the user is off the network: a worker or another
        node may still serve the session for a moment, and an owner that is cut off may do so until its lease expires.
        To wait for that, use `end`, which also works if the owner is dead.
        """
        return await self._do(ops.terminate, (session_id, expected_version, reason, operator), timeout_ms)


# The operations of `SessionOps` by name. The HTTP API offers each of them under its name.
SESSION_OPS: dict[str, ops.Operation] = {
    name: getattr(ops, name) for name in vars(SessionOps) if not name.startswith("_")
}
