"""Finds the nodes whose audit trails are about to fill their disks. `raftstore/audit/growth.py` has the prediction."""

from raftstore.manage.views import Views, answers
from raftstore.system.wording import byte_size, listed


def about_audit_space(views: Views) -> str | None:
    """Return a sentence with the figures of the fullest disk, or None. A node of 0.11.0 reports none."""
    spaces = {
        name: (counters["audit_room_bytes"], counters["audit_growth_bytes"])
        for name, status in answers(views).items()
        if (counters := status["counters"]).get("audit_growth_bytes", 0) > counters.get("audit_room_bytes", 0)
    }
    if not spaces:
        return None
    room_bytes, growth_bytes = min(spaces.values())
    return (
        f"The audit trail of {listed(spaces)} is running out of disk space. Another week may add "
        f"{byte_size(growth_bytes)}, and {byte_size(room_bytes)} are left above the reserve, below which a node "
        "refuses new sessions. Free some space, run `raftstore audit archive` there with a directory on another disk, "
        'or set a retention with audit.files_max and restart. See "Keep the trail for years" in the manual'
    )
