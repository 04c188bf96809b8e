"""Replaces `outer = "auto"` and `inner = "auto"` in a bundle's cluster.conf with this machine's interface."""

from contextlib import suppress
from dataclasses import replace

from raftstore.config import ClusterConfig
from raftstore.config.file import ConfigFile
from raftstore.errors import ConfigError
from raftstore.install.machine import InstallError, Machine
from raftstore.install.staging import config_in
from raftstore.manage.bundles.file_format import CONFIG, Bundle
from raftstore.manage.progress import Progress
from raftstore.members import WITNESS
from raftstore.wireguard.kernel.lan_interface import auto_keys, lan_interface


def with_interfaces(bundle: Bundle, machine: Machine, interface: str | None, progress: Progress) -> Bundle:
    """Return the bundle as it will be installed here. Raises InstallError if the interface is ambiguous.

    `interface` is the operator's choice. Without it, the installed choice is kept for as long as it fits.
    """
    config = config_in(bundle, machine)
    gateways = None if config.node(bundle.node_id).role == WITNESS else config.wireguard
    keys = [] if gateways is None else auto_keys(gateways)
    if gateways is None or not keys:
        if interface is not None:
            raise InstallError('--interface applies only to a gateway whose `outer` or `inner` is "auto". Omit it.')
        return bundle
    try:
        name = lan_interface(gateways, machine.links(), interface or _installed_value(machine, keys[0]))
    except ConfigError as problem:
        raise InstallError(f"{problem}. Then repeat this command with --interface NAME.") from None
    if interface not in (None, name):
        raise InstallError(f"the virtual IP {gateways.address} is in the subnet of {name}, not of {interface}.")
    data = ConfigFile(bundle.files[CONFIG], config.source).with_table_values("wireguard", dict.fromkeys(keys, name))
    if data is None:
        raise InstallError(f'cannot replace "auto" in {config.source}. Put each key of [wireguard] on its own line.')
    progress(f"Using the interface {name} as {' and '.join(keys)}.")
    return replace(bundle, files={**bundle.files, CONFIG: data})


def _installed_value(machine: Machine, key: str) -> str | None:
    with suppress(ConfigError):  # There is no file yet, or the plan reports what is wrong with it.
        if gateways := ClusterConfig.load(machine.config_path).wireguard:
            return str(getattr(gateways, key))
    return None
