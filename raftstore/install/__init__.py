"""Makes this machine a node from a bundle, and takes the node away again. The commands of these names call it.

    installed = install(read_bundle("vpn-2.bundle"), progress=print)
    uninstall(progress=print)

Both first look at everything and plan their steps, so a refusal changes nothing. Each step leaves a state from which
the same call goes on. Begin at `installing.py`.
"""

from raftstore.install.installing import Installed, install
from raftstore.install.machine import InstallError, Machine
from raftstore.install.uninstalling import Uninstalled, uninstall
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
]
