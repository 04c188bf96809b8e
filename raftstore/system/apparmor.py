"""Names the AppArmor profile that confines this process, for messages about a denied write.

The default profiles of Podman and Docker deny both kinds that a gateway needs: to /sys/fs/bpf and to /proc/sys/net.
"""

from contextlib import suppress
from pathlib import Path

# The first exists since Linux 5.8. The second belongs to whichever security module comes first, and may be SELinux's.
LABELS = (Path("/proc/thread-self/attr/apparmor/current"), Path("/proc/thread-self/attr/current"))
_ENFORCED = " (enforce)"

REMEDY = "start the container with `--security-opt apparmor=unconfined`, or allow that write in the profile"


def confinement() -> str | None:
    """Return a clause that names the enforced profile, or None if there is none."""
    for path in LABELS:
        with suppress(OSError):
            label = path.read_text(errors="replace").strip("\0\n")
            if label.endswith(_ENFORCED):
                return f"AppArmor confines this process with the profile {label.removesuffix(_ENFORCED)}"
    return None
