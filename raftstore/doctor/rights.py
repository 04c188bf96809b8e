"""Checks the privileges that root normally has, but may lack in a container or another sandbox."""

import enum
import os
from collections.abc import Collection, Iterator
from ipaddress import ip_network
from pathlib import Path

from raftstore.config import WireguardTable
from raftstore.doctor.report import AS_ROOT, Check, Verdict
from raftstore.system import apparmor
from raftstore.system.shell import quoted
from raftstore.wireguard.kernel import state as kernel
from raftstore.wireguard.kernel.client_addresses import proxy_settings
from raftstore.wireguard.kernel.inspection import exits
from raftstore.wireguard.kernel.neighbours import strict_arp_settings

_THREAD = Path("/proc/thread-self")
_ALL_USERS = ["0", "0", "4294967295"]  # the map of user ids outside any user namespace


class Capability(enum.IntEnum):
    """These have the names and the numbers of <linux/capability.h>, without `CAP_`."""

    NET_BIND_SERVICE = 10
    NET_ADMIN = 12
    NET_RAW = 13
    SYS_ADMIN = 21
    BPF = 39


OF_GATE = (Capability.NET_ADMIN, Capability.BPF)


def of_wireguard(settings: WireguardTable, *, has_gate: bool) -> list[Capability]:
    """Return the capabilities that a WireGuard gateway needs."""
    needed = [Capability.NET_ADMIN, Capability.NET_RAW, *([Capability.BPF] if has_gate else [])]
    if 0 < settings.health_port < (kernel.setting("ipv4/ip_unprivileged_port_start") or 0):
        needed.append(Capability.NET_BIND_SERVICE)
    return needed


def check_capabilities(needed: Collection[Capability]) -> Iterator[Check]:
    """Check that this process has these capabilities."""
    missing = _missing(needed)
    if not missing:
        yield Check("rights", Verdict.OK, f"this process has {_in_words(needed)}")
    elif os.geteuid() != 0:  # The node itself may run as root.
        yield Check("rights", Verdict.UNCHECKED, f"this user lacks {_in_words(missing)}", AS_ROOT)
    else:
        options = " ".join(f"--cap-add {capability.name}" for capability in missing)
        remedy = f"Start a container with `{options}`. Under systemd, add to CapabilityBoundingSet."
        yield Check("rights", Verdict.PROBLEM, f"this process lacks {_in_words(missing)}", remedy)


def may_seccomp_deny(needed: Collection[Capability]) -> bool:
    """Return whether a seccomp filter is the likely cause if a system call that needs these capabilities is denied."""
    users = _THREAD / "uid_map"  # A kernel without user namespaces has none.
    is_in_user_namespace = users.exists() and users.read_text().split() != _ALL_USERS
    return _status().get("Seccomp", "0") != "0" and not is_in_user_namespace and not _missing(needed)


def _missing(needed: Collection[Capability]) -> list[Capability]:
    bits = int(_status()["CapEff"], 16)
    effective = {capability for capability in Capability if bits >> capability & 1}
    if Capability.SYS_ADMIN in effective:  # The kernel accepts it in place of CAP_BPF.
        effective.add(Capability.BPF)
    return [capability for capability in needed if capability not in effective]


def _status() -> dict[str, str]:
    lines = (line.partition(":") for line in (_THREAD / "status").read_text(errors="replace").splitlines())
    return {name: value.strip() for name, _, value in lines}


def _in_words(capabilities: Collection[Capability]) -> str:
    return ", ".join(f"CAP_{capability.name}" for capability in capabilities)


def is_read_only(path: str | Path) -> bool:
    """Return whether the path is mounted read-only. The answer is the same for each user."""
    return bool(os.statvfs(path).f_flag & os.ST_RDONLY)


def denied_write(name: str, path: str | Path, alternative: str = "") -> Check:
    """Return the check for a write that was denied, although its mount allows it."""
    if os.geteuid() != 0:  # The node itself may run as root.
        return Check(name, Verdict.UNCHECKED, f"this user cannot write to {path}", AS_ROOT)
    detail = f"this process may not write to {path}, and a gateway must"
    remedy = "Check its permissions, and the log of any security module such as SELinux."
    if confinement := apparmor.confinement():
        detail, remedy = f"{detail}; {confinement}", f"To fix that, {apparmor.REMEDY}."
    return Check(name, Verdict.PROBLEM, detail, f"{remedy} {alternative}".rstrip())


def check_sysctls(settings: WireguardTable) -> Iterator[Check]:
    """Check that the gateway can set its sysctls, or that they already have the right values."""
    has_writable_mount = not is_read_only(kernel.SETTINGS)
    if has_writable_mount and _may_write_sysctls():
        yield Check("rights", Verdict.OK, f"{kernel.SETTINGS} is writable")
    elif unmet := _unmet_sysctls(settings):
        words = " ".join(quoted(f"{_dotted(name)}={value}") for name, value in unmet.items())
        alternative = f"Or set these from outside, where they may make the machine a router: `sysctl {words}`."
        if has_writable_mount:
            yield denied_write("rights", kernel.SETTINGS, alternative)
            return
        remedy = (
            "Make it writable, with `--security-opt unmask=/proc/sys` in Podman or `systempaths=unconfined` in "
            f"Docker. {alternative}"
        )
        yield Check(
            "rights", Verdict.PROBLEM, f"{kernel.SETTINGS} is read-only, and the gateway must change it", remedy
        )
    else:
        yield Check("rights", Verdict.OK, f"{kernel.SETTINGS} is read-only, but has the values that the gateway needs")


def _may_write_sysctls() -> bool:
    """Permissions and AppArmor apply when a file is opened, so nothing has to be written."""
    try:
        os.close(os.open(kernel.SETTINGS / "ipv4/conf/default/forwarding", os.O_WRONLY))
    except PermissionError:
        return False
    return True


def _unmet_sysctls(settings: WireguardTable) -> dict[str, int]:
    """Return the sysctls that the gateway would have to change. A new device inherits those of `default`."""
    tunnel = settings.device if kernel.number_of(settings.device) else "default"
    versions = {ip_network(text).version for text in settings.clients}
    wanted = proxy_settings(settings.inner, tunnel, versions)
    if any(text and ":" not in text for text in (settings.address, *settings.tunnel_addresses)):
        wanted |= strict_arp_settings()
    if any(":" in text for text in settings.tunnel_addresses):
        wanted[f"ipv6/conf/{tunnel}/disable_ipv6"] = 0
    switches = []  # Any value but 0 will do for these.
    if 4 in versions:
        wanted[f"ipv4/conf/{tunnel}/forwarding"] = 1
        switches += [f"ipv4/conf/{device}/forwarding" for device in exits(settings)]
    if 6 in versions:
        switches += [f"ipv6/conf/{device}/forwarding" for device in ("all", settings.inner)]
    wanted |= {name: 1 for name in switches if kernel.setting(name) == 0}
    return {name: value for name, value in wanted.items() if kernel.setting(name) not in (None, value)}


def _dotted(name: str) -> str:
    """Return the name that `sysctl` has for a path below /proc/sys/net. A dot in a device's name becomes a slash."""
    return "net." + name.translate(str.maketrans("/.", "./"))
