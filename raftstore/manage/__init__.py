"""The operator's procedures as functions. The command line calls them, and so can your program.

They return values, raise subclasses of `RaftstoreError`, and print nothing. A file that cannot be read or written
raises OSError. Those that may wait take `progress`, a function such as `print` that gets messages for people.
"""

from importlib import import_module
from typing import TYPE_CHECKING

__all__ = [
    "Added",
    "AuditCheck",
    "AuditHeads",
    "AuditOwner",
    "Bootstrapped",
    "Cluster",
    "Condition",
    "DamagedBackupError",
    "Health",
    "MemberList",
    "NewWireguardClient",
    "NoNodeAnswersError",
    "ProcedureError",
    "Recovered",
    "RefusedError",
    "Removed",
    "Restored",
    "Revoked",
    "Row",
    "SavedState",
    "Unanswered",
    "Updated",
    "Verdict",
    "WireguardClient",
    "WireguardImport",
    "WireguardPeer",
    "add_member",
    "add_wireguard_client",
    "bootstrap",
    "change_settings",
    "check_health",
    "collect_audit_heads",
    "disable_wireguard_client",
    "drain_node",
    "enable_wireguard_client",
    "export_wireguard_server",
    "fail_over",
    "find_owner",
    "forget_revocations",
    "import_wireguard_clients",
    "list_members",
    "list_wireguard_clients",
    "load_backup",
    "move_wireguard_address",
    "move_wireguard_client",
    "preview_wireguard_import",
    "promote_member",
    "read_cluster_map",
    "recover_cluster",
    "remove_member",
    "remove_wireguard_client",
    "replace_member",
    "restore_cluster",
    "revoke_certificates",
    "save_backup",
    "settings_of",
    "share_revocations",
    "show_wireguard_client",
    "transfer_leadership",
    "update_member",
    "verify_audit",
]

# Each command imports this package, and needs only a few of its modules. So a name is imported at its first use.
if TYPE_CHECKING:
    from raftstore.manage.audit.owner import AuditOwner, find_owner
    from raftstore.manage.audit.verification import AuditCheck, AuditHeads, collect_audit_heads, verify_audit
    from raftstore.manage.backup.recovery import Recovered, Restored, recover_cluster, restore_cluster
    from raftstore.manage.backup.saving import SavedState, load_backup, save_backup
    from raftstore.manage.certificates.revocation import (
        Revoked,
        forget_revocations,
        revoke_certificates,
        share_revocations,
    )
    from raftstore.manage.cluster import Cluster
    from raftstore.manage.cluster_map import read_cluster_map
    from raftstore.manage.errors import DamagedBackupError, NoNodeAnswersError, ProcedureError, RefusedError
    from raftstore.manage.health.check import Health, check_health
    from raftstore.manage.health.verdict import Condition, Verdict
    from raftstore.manage.maintenance import drain_node, fail_over, transfer_leadership
    from raftstore.manage.members.membership import (
        Added,
        Bootstrapped,
        MemberList,
        Removed,
        Updated,
        add_member,
        bootstrap,
        list_members,
        promote_member,
        remove_member,
        replace_member,
        update_member,
    )
    from raftstore.manage.settings import change_settings, settings_of
    from raftstore.manage.views import Row, Unanswered
    from raftstore.manage.wireguard.clients import (
        NewWireguardClient,
        add_wireguard_client,
        disable_wireguard_client,
        enable_wireguard_client,
        remove_wireguard_client,
        show_wireguard_client,
    )
    from raftstore.manage.wireguard.listing import WireguardClient, list_wireguard_clients
    from raftstore.manage.wireguard.moves import move_wireguard_address, move_wireguard_client
    from raftstore.manage.wireguard.server_files import (
        WireguardImport,
        WireguardPeer,
        export_wireguard_server,
        import_wireguard_clients,
        preview_wireguard_import,
    )
else:
    _HOMES = {
        "Added": "members.membership",
        "AuditCheck": "audit.verification",
        "AuditHeads": "audit.verification",
        "AuditOwner": "audit.owner",
        "Bootstrapped": "members.membership",
        "Cluster": "cluster",
        "Condition": "health.verdict",
        "DamagedBackupError": "errors",
        "Health": "health.check",
        "MemberList": "members.membership",
        "NewWireguardClient": "wireguard.clients",
        "NoNodeAnswersError": "errors",
        "ProcedureError": "errors",
        "Recovered": "backup.recovery",
        "RefusedError": "errors",
        "Removed": "members.membership",
        "Updated": "members.membership",
        "Restored": "backup.recovery",
        "Revoked": "certificates.revocation",
        "Row": "views",
        "SavedState": "backup.saving",
        "Unanswered": "views",
        "Verdict": "health.verdict",
        "WireguardClient": "wireguard.listing",
        "WireguardImport": "wireguard.server_files",
        "WireguardPeer": "wireguard.server_files",
        "add_member": "members.membership",
        "add_wireguard_client": "wireguard.clients",
        "bootstrap": "members.membership",
        "change_settings": "settings",
        "check_health": "health.check",
        "collect_audit_heads": "audit.verification",
        "disable_wireguard_client": "wireguard.clients",
        "drain_node": "maintenance",
        "enable_wireguard_client": "wireguard.clients",
        "export_wireguard_server": "wireguard.server_files",
        "fail_over": "maintenance",
        "find_owner": "audit.owner",
        "forget_revocations": "certificates.revocation",
        "import_wireguard_clients": "wireguard.server_files",
        "list_members": "members.membership",
        "list_wireguard_clients": "wireguard.listing",
        "load_backup": "backup.saving",
        "move_wireguard_address": "wireguard.moves",
        "move_wireguard_client": "wireguard.moves",
        "preview_wireguard_import": "wireguard.server_files",
        "promote_member": "members.membership",
        "read_cluster_map": "cluster_map",
        "recover_cluster": "backup.recovery",
        "remove_member": "members.membership",
        "remove_wireguard_client": "wireguard.clients",
        "replace_member": "members.membership",
        "restore_cluster": "backup.recovery",
        "revoke_certificates": "certificates.revocation",
        "save_backup": "backup.saving",
        "settings_of": "settings",
        "share_revocations": "certificates.revocation",
        "show_wireguard_client": "wireguard.clients",
        "transfer_leadership": "maintenance",
        "update_member": "members.membership",
        "verify_audit": "audit.verification",
    }

    def __getattr__(name: str) -> object:
        if name not in _HOMES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(f"{__name__}.{_HOMES[name]}"), name)

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})
