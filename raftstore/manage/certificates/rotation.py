"""Replaces the cluster's certificate authority (CA) in three steps, between which the operator copies files.

Any step may be interrupted, so the contents of the files determine which one is next:

1. `ca.pem` lacks the CA in `ca-new.pem`, which is created if it is missing. That CA is added.
2. `ca.pem` has it. The other CAs go into `ca-former.pem`, its key becomes `ca.key`, and it issues new certificates.
3. There is no `ca-new.pem`, and `ca.pem` still has previous CAs. They are removed.

No step signs with the old CA, so a rotation also replaces one whose key is lost.

Steps 2 and 3 cut off a node that lacks the files of the step before, so they first ask all nodes. The operator may
exempt nodes that are lost, provided that a majority works without them. Then no node that serves is cut off, and a lost
one that returns is merely partitioned until it has its new files. Nothing remembers these names, so that a node which
has returned in the meantime is not left behind.
"""

import asyncio
import os
from collections.abc import Collection
from datetime import UTC, datetime
from typing import Literal

from cryptography import x509

from raftstore.manage.certificates.issuing import after_revocations, certify
from raftstore.manage.certificates.revocation import revoked_for_issuing
from raftstore.manage.cluster import OPERATOR, Cluster
from raftstore.manage.errors import ProcedureError, RefusedError
from raftstore.manage.views import NOT_IN_FILE, Unanswered, Views, answers, connected_to
from raftstore.transport.certs import Issued, create_ca, has_name_of_our_ca, issue_node, write_certificates
from raftstore.transport.chains import chain_to
from raftstore.transport.pem import certificates_in, pem_of
from raftstore.transport.tls import short

_AGAIN = "and run this command again."
_MAY_BE_OLD = (
    "This is what the file given with --status says, and it may be old. Take a fresh one with "
    "`raftstore status --output json` on a machine that reaches the nodes."
)


def rotate(cluster: Cluster, lost: Collection[str] = (), views: Views | None = None) -> str:
    """Take the next step, and return what the operator must do next. Raises ProcedureError if a node is not ready.

    The nodes in `lost` need not answer, and get new certificates like the others. Raises ConfigError if one of them is
    not in cluster.conf. Steps 2 and 3 raise RefusedError if one is running, or if the others have no majority.

    With `views`, the nodes' answers have been collected elsewhere, and the checks use those.
    """
    for node_id in lost:
        cluster.config.node(node_id)  # This raises ConfigError if there is no such node.
    return _Rotation(cluster, lost, views).next_step()


class _Rotation:
    def __init__(self, cluster: Cluster, lost: Collection[str], views: Views | None) -> None:
        self._cluster = cluster
        self._lost = lost
        self._views = views
        self._ca_pem = cluster.config.ca_path
        self._ca_key = self._ca_pem.with_suffix(".key")
        self._new_pem = self._ca_pem.with_name("ca-new.pem")
        self._new_key = self._ca_pem.with_name("ca-new.key")
        self._previous_pem = self._ca_pem.with_name("ca-former.pem")
        self._has_key = os.path.lexists(self._ca_key)
        self._trusted = (
            Issued.read(self._ca_pem, self._ca_key).certificates if self._has_key else certificates_in(self._ca_pem)
        )
        self._signer = self._trusted[0]  # the certificate of ca.key, which each step keeps first in ca.pem
        self._previous = certificates_in(self._previous_pem) if self._previous_pem.exists() else []

    def next_step(self) -> str:
        if not self._new_pem.exists():
            if replaced := self._replaced():
                return self._drop(replaced)
            create_ca(self._cluster.config.cluster).write(self._new_pem, self._new_key, overwrite=True)
        new = Issued.read(self._new_pem, self._new_key)
        if self._signer != new.certificates[0] and chain_to(new.certificates, self._trusted):
            raise ProcedureError(
                f"{self._new_pem} also vouches for the old CA, so old certificates would stay valid. Use a new key, "
                "and leave the root out of this file."
            )
        return self._change_over(new) if new.certificates[0] in self._trusted else self._add(new)

    def _replaced(self) -> list[x509.Certificate]:
        """Return the CAs that step 2 replaced. Others may be permanent, such as the signer's root.

        Earlier releases wrote no `ca-former.pem`, but two CAs created by raftstore are always an old and a new one.
        """
        if self._signer in self._previous:
            return []
        is_ours = has_name_of_our_ca(self._signer)
        return [ca for ca in self._trusted[1:] if ca in self._previous or (is_ours and has_name_of_our_ca(ca))]

    def _add(self, new: Issued) -> str:
        issue_node(new, self._cluster.config.cluster, "trial")  # Raises TransportError if it is not a CA.
        write_certificates(self._ca_pem, [*self._trusted, *new.certificates])
        whose = "a new CA"
        if has_name_of_our_ca(new.certificates[0]) and not has_name_of_our_ca(self._signer):
            whose = "a new CA, which raftstore created and which is not signed by your own CA,"
        here = "" if self._has_key else f" here. {self._ca_key} is missing, so this directory will get the new CA's key"
        return (
            f"Step 1 of 3: {self._ca_pem} contains {whose} alongside the old one. Copy it to all nodes, and to "
            f"everyone who uses the API. Then run this command again{here}."
        )

    def _change_over(self, new: Issued) -> str:
        config = self._cluster.config
        if self._signer != new.certificates[0]:  # Otherwise an earlier attempt has already passed the check.
            self._check_nodes(new.certificates[0], "authorities", f"Copy {self._ca_pem} there first")
        names = (OPERATOR, *config.node_ids)
        issuer = after_revocations(new, asyncio.run(revoked_for_issuing(self._cluster, names)))
        if previous := [ca for ca in (*self._previous, *self._trusted) if ca not in new.certificates]:
            write_certificates(self._previous_pem, previous)
        both = pem_of([*new.certificates, *self._trusted])
        Issued(both, new.key_pem).write(self._ca_pem, self._ca_key, overwrite=True)
        # These come last, because an interruption may leave our own key without its certificate. The next attempt
        # then cannot ask the nodes, and must see from ca.key that it need not.
        for name in names:
            certify(issuer, config, name)
        self._new_pem.unlink()
        self._new_key.unlink()
        return (
            "Step 2 of 3: there are new certificates for all nodes and for operators. Copy each node's two files "
            "to it. Issue new ones for everyone else with `raftstore cert client`. Then run this command again."
        )

    def _drop(self, replaced: list[x509.Certificate]) -> str:
        self._check_nodes(self._signer, "authority", "Copy its new certificate and key there first")
        write_certificates(self._previous_pem, [*self._previous, *replaced])
        write_certificates(self._ca_pem, [ca for ca in self._trusted if ca not in replaced])
        return (
            f"Step 3 of 3: the old CA is gone from {self._ca_pem}. Copy it to all nodes. Then you are done. "
            f"For heads signed earlier, `raftstore audit verify` needs --ca {self._previous_pem}."
        )

    def _check_nodes(self, ca: x509.Certificate, key: Literal["authority", "authorities"], remedy: str) -> None:
        """Raise ProcedureError unless the status of each node that is not lost has this CA under `key`."""
        if self._signer.not_valid_after_utc < datetime.now(UTC):
            return  # No node can answer until it has the new certificates.
        views = self._views or asyncio.run(self._cluster.ask_all())
        try:
            _check_attendance(views, self._lost)
            for node_id, status in answers(views).items():
                if short(ca) not in (status.get(key) or ()):
                    raise ProcedureError(f"{node_id} does not use the new CA yet. {remedy}, {_AGAIN}")
        except ProcedureError as refusal:
            if not self._views:
                raise
            raise type(refusal)(f"{refusal} {_MAY_BE_OLD}") from None


def _check_attendance(views: Views, lost: Collection[str]) -> None:
    """Raise ProcedureError unless exactly the lost nodes are missing, and a majority confirms that they are."""
    statuses = answers(views).values()
    if not statuses and views.keys() - set(lost):
        raise ProcedureError(
            f"no node answers here. See why with `raftstore status`, {_AGAIN} If only another machine can reach the "
            "nodes, run `raftstore status --output json` there, and pass its output with --status."
        )
    connected = {node_id for status in statuses for node_id in connected_to(status)}
    for node_id, view in views.items():
        if view == Unanswered(NOT_IN_FILE):
            raise ProcedureError(f"{node_id} belongs to the cluster, but {NOT_IN_FILE}. Add one, {_AGAIN}")
        if not isinstance(view, Unanswered):
            if node_id in lost:
                raise RefusedError(
                    f"{node_id} is still running, so it is not lost. Run this again without --lost {node_id}."
                )
        elif node_id in connected:
            raise RefusedError(
                f"{node_id} is connected to other nodes, but does not answer here. Check that its API can be reached "
                f"from this machine and that it has the newest ca.pem, {_AGAIN}"
            )
        elif node_id not in lost:
            raise ProcedureError(
                f"{node_id} does not answer. Start or reconnect it, {_AGAIN} "
                f"If it is permanently gone, add --lost {node_id}."
            )
    if lost and not any(status["quorum"] for status in statuses):
        raise RefusedError(
            "no node that answers has a majority, so the lost nodes may be serving out of reach. If a majority is "
            f'permanently gone, follow "Recover from one survivor" in the manual, {_AGAIN}'
        )
