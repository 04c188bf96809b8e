"""Installs a bundle's node on this machine, and uninstalls it. This implements the commands of the same names.

    installed = install(read_bundle("vpn-2.bundle"), progress=print)
    uninstall(progress=print)

Both check everything and plan their steps first, so a refusal changes nothing. After any step, the same call can resume
the work. Start reading at `installing.py`. `unpack` serves a program that embeds its node.
"""

from raftstore.install.installing import Installed, install
from raftstore.install.machine import InstallError, Machine
from raftstore.install.uninstalling import Uninstalled, uninstall
from raftstore.install.unpacking import unpack
from raftstore.manage.bundles.file_format import Bundle, BundleError, read_bundle
from raftstore.service.options import RunOptions

__all__ = [
    "Bundle",
    "BundleError",
    "InstallError",
    "Installed",
    "Machine",
    "RunOptions",
    "Uninstalled",
    "install",
    "read_bundle",
    "uninstall",
    "unpack",
]
