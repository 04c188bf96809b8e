"""A workstation with the files of a cluster, and a machine under a scratch root, which gets files and starts nothing.

tests/systemd/ has the tests in which a service runs.
"""

import os
from dataclasses import replace
from pathlib import Path

from raftstore.config import ClusterConfig
from raftstore.install import Machine, install, read_bundle, uninstall
from raftstore.manage.bundles.writing import write_bundle
from raftstore.manage.certificates.issuing import certify, read_ca
from raftstore.manage.new_cluster import create_cluster
from raftstore.testing.files import free_ports


def no_service(program, verb, *words):
    """Avoid this machine's `systemctl`. An empty response means that there is no such service."""
    assert (program, verb) in {("systemctl", "show"), ("systemctl", "daemon-reload")}, "This needs a real systemd."
    return ""


class Desk:
    """The directory created by `init`. The nodes are on loopback, and none is running."""

    def __init__(self, directory: Path, cluster="vpn", **more):
        ports = iter(free_ports(6))
        nodes = [
            {"id": f"vpn-{i}", "peer": f"127.0.0.1:{next(ports)}", "api": f"tcp:127.0.0.1:{next(ports)}"}
            for i in (1, 2, 3)
        ]
        create_cluster(directory, cluster=cluster, strategy="shared", nodes=nodes, **more)
        self.directory = directory
        self.path = directory / "cluster.conf"
        self.add("[storage]\ndisk_free_min_bytes = 0")

    def add(self, lines):
        self.path.write_text(f"{self.path.read_text()}{lines}\n")

    def bundle(self, node_id="vpn-2"):
        return read_bundle(write_bundle(self.path, node_id))

    def renew(self, node_id="vpn-2"):
        config = ClusterConfig.load(self.path)
        certify(read_ca(config), config, node_id)
        return self.bundle(node_id)


class Host:
    """A machine on which nothing is installed."""

    def __init__(self, root: Path):
        for name in ("etc/systemd/system", "run/systemd/system"):
            (root / name).mkdir(parents=True)
        self.root = root
        self.etc = root / "etc/raftstore"
        python = root / "opt/raftstore/bin/python"
        self.machine = Machine(root, os.geteuid(), python, (), str(root / "sys/fs/bpf"), no_service)

    def change(self, **fields):
        self.machine = replace(self.machine, **fields)

    def install(self, bundle, start=False, **arguments):
        return install(bundle, self.machine, start=start, **arguments)

    def uninstall(self, **arguments):
        return uninstall(self.machine, **arguments)

    def unit(self):
        return self.machine.unit_path.read_text()

    def everything(self):
        """Return a fingerprint that shows whether anything was changed, or even just rewritten."""
        paths = {path: path.lstat() for path in self.root.rglob("*")}
        return {path: (about.st_ino, about.st_mode, about.st_mtime_ns) for path, about in paths.items()}

    def contents(self):
        return {path.relative_to(self.root): path.read_bytes() for path in self.root.rglob("*") if path.is_file()}
