"""Keeps the program's view of its sessions in step with the node's: it reports each loss and each arrival."""

import logging
from collections.abc import Callable, Sequence
from functools import partial

from raftstore.config import ClusterConfig
from raftstore.core.lease import GIVEN_UP, LOOP_STALLED
from raftstore.core.proposals import Answer, Ticket
from raftstore.core.replica import LATE_COMMIT
from raftstore.host.dispatch import Dispatcher
from raftstore.node.environment import Environment
from raftstore.node.requests.admission import Admission
from raftstore.node.requests.overload import why_not_taken
from raftstore.node.requests.scans import living
from raftstore.node.requests.session_locks import SessionLocks
from raftstore.node.requests.ungated import why_held
from raftstore.node.serving.application import Applications
from raftstore.node.serving.attached_gateway import AttachedGateway
from raftstore.node.serving.departures import Departures
from raftstore.node.serving.kept_values import KeptValues
from raftstore.node.serving.lease_regained import LeaseRegained
from raftstore.node.serving.promises import PROMISED, Promises
from raftstore.node.serving.releaser import Releaser
from raftstore.ownership import ATTACHED, SessionRecord, to_session
from raftstore.ownership.records import FROZEN
from raftstore.ownership.sweep import TTL_EXPIRED
from raftstore.system.clock import Clock
from raftstore.types import Reason

# Any other loss is a requested move, end or stop, or a node failure or a late commit, which has its own event.
_UNWANTED_LOSSES = ("LEASE_LAPSED", "LOOP_STALLED", "SNAPSHOT_INSTALLED", "OWNER_CHANGED")
_LOSSES_IN_CROWDS = ("DRAIN", "WORKER_LOST")
_EVERYDAY_LOSSES = ("MIGRATION", "DETACHED", "LOGOUT", "NEW_LOGIN", "REPLACED")  # The audit trail has each of them.

log = logging.getLogger("raftstore.node")


class ServingNode(Admission):
    """The part of a running node that deals with whatever serves its sessions. It has no disk and no lifecycle.

    The methods run on the node's event loop, unless they say otherwise.
    """

    def __init__(self, config: ClusterConfig, node_id: str, clock: Clock, environment: Environment) -> None:
        super().__init__(config, node_id, clock, environment)
        self.answers_ready: Callable[[], None] = lambda: None  # sends the queued answers to the callers
        self.gateway = AttachedGateway()
        self.dispatcher = Dispatcher(clock)
        self.dispatcher.are_all_leaving = self._are_all_leaving
        self.application = Applications(self, self.dispatcher)
        self.promises = Promises(self)
        self.departures = Departures(self)
        self.releaser = Releaser(self, self.application, self.promises, self.departures)
        self.give_up = self.releaser.give_up
        self.lease_regained = LeaseRegained(self, self.application, self.departures, self.assigned)
        self.session_locks = SessionLocks()
        self.kept_values = KeptValues(self, self.session_locks)

    def _are_all_leaving(self) -> bool:
        """Return whether the node is stopping, drained, failed or without its lease. Any thread may call this.

        A gateway limits its releases itself.
        """
        core = self.core
        me = self.machine.nodes.get(self.node_id)
        is_out = core.is_stopping or core.stopped is not None or self.clock.now_ns() >= core.owned.own_until_ns
        return self.application.kind != "gateway" and (is_out or me is None or me.draining)

    def submit(self, ticket: Ticket) -> None:
        """Propose a caller's operation, unless it would break a promise or take a client that is still being served.

        A worker or a gateway without a gate may still be serving it. Never raises.
        """
        request = ticket.request
        is_taking = request.op.takes and not request.is_released
        refusal = why_held(self, request) if is_taking and not why_not_taken(self.core, request) else None
        if request.gives_up and self.promises.would_break(request):
            refusal = PROMISED
        refusal = (
            self.departures.why_refused(request)
            or self.application.handles.why_refused(request)
            or self.kept_values.why_refused(request)
            or refusal
        )
        if refusal is not None:
            assert refusal.reason is not None
            self.count_refusal(refusal.reason)
            ticket.answered(refusal)
            return
        if request.op.is_write:
            self.departures.note_write(ticket)
        if request.is_in_release and self.saves_while_stopping():
            self.core.submit(ticket)
        else:
            super().submit(ticket)

    def saves_while_stopping(self) -> bool:
        """Return whether this node is stopping, and still proposes last values. It accepts no other operations then.

        A majority without a leader is enough, because an operation waits for the election until its deadline.
        """
        core = self.core
        return core.is_stopping and core.stopped is None and not core.is_cut_off()

    def submit_ordered(self, ticket: Ticket) -> None:
        """Propose a failover that an operator has ordered. The order is committed, but may not be applied here yet."""
        super().submit(ticket)

    # --- events from the core -----------------------------------------------------------------------------------------
    def fenced(self, lost: Sequence[tuple[str, int]], reason: str) -> None:
        """Notify the application that this node may no longer act for these (session id, epoch) pairs."""
        if lost:
            self.answers_ready()  # A caller must learn that it has a session before it learns that it has lost it.
            self._notify_fenced(lost, reason)
            if reason in (LOOP_STALLED, TTL_EXPIRED):
                self._loop.call_soon(self.lease_regained.note_lost, lost, reason)

    def _notify_fenced(self, lost: Sequence[tuple[str, int]], reason: str) -> None:
        """Log and deliver the loss of sessions. Any thread may call this."""
        if lost:
            is_unwanted = reason in _UNWANTED_LOSSES
            if is_unwanted:
                self.counters["fenced_sessions"] += len(lost)
                self.event_log.note_fenced()
            # A drain or a worker's stop ends thousands of sessions one by one, and logs its own summary.
            is_routine = reason in _EVERYDAY_LOSSES or (len(lost) == 1 and reason in _LOSSES_IN_CROWDS)
            level = logging.WARNING if is_unwanted else logging.DEBUG if is_routine else logging.INFO
            if len(lost) == 1:
                log.log(level, "%s may no longer act for session %s: %s", self.node_id, lost[0][0], reason)
            else:
                log.log(level, "%s may no longer act for %d sessions: %s", self.node_id, len(lost), reason)
            self.dispatcher.fenced(lost, reason)

    def assigned(self, record: SessionRecord) -> None:
        """Notify the application that a session is waiting for it here.

        If `attach` is fetching the session, it also resumes it, so the application is notified after that.
        """
        if record.state != FROZEN or not self.assign_after_unlock(record.session_id, record.epoch):
            self.application.assigned(to_session(record))

    def assign_after_unlock(self, session_id: str, epoch: int) -> bool:
        """Report an arrival once the session's lock is free, or return False if it is now. Any thread may call this."""
        return self.session_locks.defer(session_id, partial(self.post, partial(self._arrived, session_id, epoch)))

    def _arrived(self, session_id: str, epoch: int) -> None:
        """Notify the application of a session that was moved here, in its current state, unless it has moved on."""
        record = living(self, session_id, self.node_id) if self.is_open else None
        if record is None or record.epoch != epoch:
            return
        if record.state == FROZEN:
            if record.transferred:
                self.assigned(record)
        elif record.state != ATTACHED or self.owned.owns(record.session_id, record.epoch):
            self.application.assigned(to_session(record), taken_over=True)

    def committed_late(self, seq: int, record: SessionRecord, has_timed_out: bool = False) -> None:
        """Ask the application what to do with a session that was bound after its caller had given up."""
        op_id = self.op_id(seq)
        if has_timed_out:
            self.report("LATE_COMMIT", f"{op_id}: {record.session_id} was bound after its caller gave up")
        else:  # A cancellation says nothing about the cluster, so it must not alert an operator.
            log.info("%s: session %s was bound for a call that was cancelled", op_id, record.session_id)
        if self.application.handles.is_hosts(record.session_id):
            return
        self.lease_regained.note_late(record)

        def decide(confirmed: bool) -> None:
            self.post(lambda: self._decide_late(record, confirmed))

        self.dispatcher.committed_late(op_id, to_session(record), decide)

    def caller_left(self, ticket: Ticket) -> None:
        """Handle a caller that was cancelled and will never get its answer.

        A session that is bound for this caller must not be owned. If it already is, it is taken out of the owned set
        again. If the caller was giving a session up, the program is notified of the loss, because it may have been told
        the opposite between the cancellation and the moment this node first saw the operation.
        """
        ticket.deliver = None
        session_id = ticket.request.session_id
        if session_id and ticket.epoch is not None and ticket.epoch != self.core.owned.epoch_held(session_id):
            self.fenced([(session_id, ticket.epoch)], GIVEN_UP)
        if ticket.answer is None:
            self.core.proposals.give_up(ticket.seq)
            if ticket.seq and not ticket.proposed:  # It will never be sent, and a release may be waiting for it.
                ticket.answered(Answer(True, Reason.REQUEST_EXPIRED))
        elif ticket.request.binds and ticket.answer.decided and ticket.answer.reason is None:
            record = ticket.answer.record
            if self.core.owned.revoke(record.session_id, LATE_COMMIT):
                # Other callers may know that it was owned: they bound or renewed it since, or `attach` found it here.
                self.fenced([(record.session_id, record.epoch)], LATE_COMMIT)
            if not ticket.request.is_callers:  # A host's call has the session's lock, so its binding is the newest.
                self.core.replica.on_binding(ticket.request, record, False)
            self.committed_late(ticket.seq, record)

    def _decide_late(self, record: SessionRecord, confirmed: bool) -> None:
        core = self.core
        if confirmed:
            if core.stopped is None and core.replica.confirm(record):
                self.lease_regained.note_accepted(record)
                return
            if record.session_id not in core.owned:  # Otherwise a newer binding owns it under the same epoch.
                self.fenced([(record.session_id, record.epoch)], LATE_COMMIT)
        if core.stopped is None:
            core.replica.detach(record)
