"""What callers may do with a session: one method for each operation, the same on a node and on a client of its API.

`SessionOps` holds the arguments, the defaults and the explanation of each method. A class that offers the methods says
in `_do` how an operation gets to the ownership machine. A node proposes it to the cluster, and a client sends it to a
node.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable

from raftstore import ops
from raftstore.types import Binding, Session

PROMISE_MS = 250  # for how long `promise` keeps a session, unless the caller asks for another time
PROMISE_MAX_MS = 1_000  # A move waits so long at most, which is half of the usual timeout of an operation.
PROMISED_FOR = ops.Number("for_ms", 0, PROMISE_MAX_MS)
CONSISTENCY = ops.Choice("consistency", ("linearizable", "local"))  # of a read
_CREATE = ops.Flag("create")


class SessionOps(ABC):
    """The operations on one session. Each method returns the session exactly as this operation left it.

    If that is not possible, the method raises an error that tells whether the operation has happened:

    - `Rejected`: No. The cluster decided against it.
    - `Unavailable`: No, and it never will. The node refused before it proposed anything.
    - `OutcomeUnknown`: Maybe. No answer came in time.
    - `InvalidArgument`: No. An argument is not allowed, and nothing was sent.

    `expected_version` is the `state_version` that the session must have. If two callers saw the same version, only one
    of them succeeds, and the cluster rejects the other one. So it is safe to try again with the same version.

    After `timeout_ms` milliseconds the cluster no longer accepts the operation. Without `timeout_ms` the time is
    `timing.op_timeout_ms` of cluster.conf.
    """

    @abstractmethod
    def _do(self, op: ops.Operation, fields: tuple[object, ...], timeout_ms: int | None) -> Awaitable[Session]:
        """Carry out one operation. `fields` are in the order of `op.fields`, and None stands for a default."""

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
        """Create a session. The node that is asked becomes its owner.

        Leave out `session_id`, and the node makes an id that names this node, which load balancers can read. In the
        sticky strategy the node makes every id and refuses one that you give.

        With a `binding` the session is ATTACHED at once. Without one it is RECOVERING and waits for a `reattach`. The
        session ends after `ttl_ms` milliseconds unless somebody renews it. Without `ttl_ms` that is
        `sessions.ttl_default_ms` of cluster.conf.

        `policy` says what happens to the session when its owner is lost. With "deny" the session waits until the owner
        comes back or another node takes it over. With "terminate" it ends. Without `policy` the cluster's
        `partition_policy` applies.

        `value` is what a later owner needs to go on, such as a key and an inner address. `set_value` says more.

        The cluster remembers the id of an ended session for `sessions.tombstone_keep_ms` of cluster.conf. In that time
        it answers SESSION_TERMINATED, unless you name the version at which the session ended as `expected_version`.
        Then the session begins again. It keeps its last nonce, and its version and epoch go on from where they were.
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
        create: bool = True,
        expected_epoch: int | None = None,
        ttl_ms: int | None = None,
        policy: str | None = None,
        value: bytes | None = None,
    ) -> Session:
        """Make the session ours, because its client is here. Whatever is right for that happens.

        The node binds the session anew, asks its owner to hand it over, or takes it over when the owner's lease has
        ended. If there is no session, or it had ended before the call, the node creates it. Only then `ttl_ms`,
        `policy` and `value` count.

        For a client that only continues a session, pass `create=False`. Then the answer is SESSION_NOT_FOUND or
        SESSION_TERMINATED instead. A session that ends during the call is always refused with SESSION_TERMINATED.

        With `expected_epoch` the session must have this epoch when the call begins, or the answer is EPOCH_MISMATCH.
        Such a call creates nothing either.

        A `nonce` must be greater than every one before it, or the answer is REPLAY_DETECTED. Only the last request may
        be repeated, at the same node and with the same binding. Among calls that race, the highest nonce wins, and one
        that is overtaken gets OWNERSHIP_CONFLICT. Without a nonce, a session that has come to its owner less than five
        seconds ago stays there. Otherwise a client whom two nodes hear would go back and forth.

        If the session stays elsewhere, this raises `Rejected`. Its `owner` names that node, and its `retry_after_ms`
        says when it makes sense to try again. If the session may still come here, for example because its owner has
        not answered, this raises `OutcomeUnknown`. Then call it again, or `get` the session. `outcome` knows only an
        `attach` that was one operation. Choose a timeout that is longer than the owner's `on_release` takes.
        """
        _CREATE.validate(create)
        may_create = (
            None if create else False
        )  # A node of an earlier release refuses an argument that it does not know.
        fields = (session_id, binding, nonce, may_create, expected_epoch, ttl_ms, policy, value)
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

        A `nonce` protects against replayed requests. It must be greater than every nonce that the session has seen
        before, and a session begins with 0. An id that the cluster has forgotten begins so again, so let the client's
        signature cover the session's epoch too. A nonce is below 2**53, so a clock fits in microseconds.
        """
        return await self._do(ops.reattach, (session_id, expected_version, binding, nonce), timeout_ms)

    async def detach(
        self, session_id: str, *, expected_version: int, reason: str = "DETACHED", timeout_ms: int | None = None
    ) -> Session:
        """Release the transport. The client may reattach within the configured time, `sessions.reattach_window_ms`.

        The node stops acting for the session before it proposes the operation. If the cluster then rejects the
        operation, a program with `on_release` hears that the session stays. Any other one has to `reattach` it.
        """
        return await self._do(ops.detach, (session_id, expected_version, reason), timeout_ms)

    async def renew(
        self, session_id: str, *, expected_version: int, ttl_ms: int | None = None, timeout_ms: int | None = None
    ) -> Session:
        """Let the session live for `ttl_ms` milliseconds from now on, whatever time it had left.

        Without `ttl_ms` that is `sessions.ttl_default_ms` of cluster.conf.
        """
        return await self._do(ops.renew, (session_id, expected_version, ttl_ms), timeout_ms)

    async def set_value(
        self, session_id: str, *, expected_version: int, value: bytes | None = None, timeout_ms: int | None = None
    ) -> Session:
        """Replace the value that the session carries, or remove it with None. Only the owner may do this.

        A value has at most 512 bytes, and needs protocol level 3. Every later owner finds it in `Session.value`, and it
        is gone when the session ends. The audit trail, logs, the page and the role `read` never show it. But the files
        of all nodes and backups hold it as you have given it, so encrypt a secret with `Seal`.
        """
        return await self._do(ops.set_value, (session_id, expected_version, value), timeout_ms)

    async def migrate(
        self, session_id: str, *, expected_version: int, to: str, timeout_ms: int | None = None
    ) -> Session:
        """Hand the session over to the node `to`, which then has to `resume` it.

        The session loses its transport, and this node stops acting for it before the other node may begin. The sticky
        strategy has no migration.

        If the other node cannot take the session, the call raises `Rejected`. The session then stays with this node,
        but its client has to reattach. The error's `session` shows its present version.
        """
        return await self._do(ops.migrate, (session_id, expected_version, to), timeout_ms)

    async def resume(
        self,
        session_id: str,
        *,
        expected_version: int,
        binding: Binding | None = None,
        timeout_ms: int | None = None,
    ) -> Session:
        """Take up a session that another node has handed over to this one.

        Without a `binding` the session waits for a `reattach`. A session that nobody resumes within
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
        """Take a session over from a node that is lost. The node that is asked becomes its owner.

        The lost node may act for the session until its lease has ended, so until then the cluster answers
        OWNER_STILL_LIVE. With `automatic` the audit trail says that no person has asked for this.

        The VPN of a gateway without a gate outlives the lease. So for its sessions the answer is OWNERSHIP_CONFLICT,
        whoever asks, until an operator has stopped that VPN and has ordered the takeover with `failover_all`.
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
        """End the session. Its id is free again after `sessions.tombstone_keep_ms`, or for a `create` that names it.

        Only the owner may do this, unless `operator` is true. `reason` is a word for the audit trail.
        """
        return await self._do(ops.terminate, (session_id, expected_version, reason, operator), timeout_ms)


# The operations of `SessionOps` by name. The HTTP API offers each of them under its name.
SESSION_OPS: dict[str, ops.Operation] = {
    name: getattr(ops, name) for name in vars(SessionOps) if not name.startswith("_")
}
