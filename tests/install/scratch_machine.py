"""A desk with the files of a cluster, and a machine below a scratch root with a stand-in for systemd."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path

from raftstore.config import ClusterConfig
from raftstore.install import Machine, install, read_bundle, uninstall
from raftstore.manage.bundles.writing import write_bundle
from raftstore.manage.certificates.issuing import certify, read_ca
from raftstore.manage.new_cluster import create_cluster
from raftstore.testing.files import free_ports


class Systemd:
    """Answers as `systemctl` does, and records what changes something."""

    def __init__(self, units: Path):
        self.calls = []
        self.state = {"ActiveState": "inactive", "SubState": "dead", "NRestarts": "0", "InvocationID": ""}
        self.after_start = {"ActiveState": "active", "SubState": "running"}
        self.journal = ""
        self._units = units

    def __call__(self, program, verb, *words):
        if program == "journalctl":
            return self.journal
        link = self._units / "multi-user.target.wants" / f"{words[-1] if words else ''}.service"
        if verb == "show":
            values = self.state | {"UnitFileState": "enabled" if link.is_symlink() else "disabled"}
            return "".join(f"{name}={value}\n" for name, value in values.items())
        self.calls.append(verb)
        if verb == "enable":
            link.parent.mkdir(exist_ok=True)
            link.symlink_to("../raftstore@.service")
        elif verb == "disable":
            link.unlink()
        elif verb == "start":
            assert "--no-block" in words
            self.state |= self.after_start | {"InvocationID": f"run-{len(self.calls)}"}
        elif verb in ("stop", "reset-failed"):
            self.state |= {"ActiveState": "inactive", "SubState": "dead"}
        return ""


class Desk:
    """The directory of `init`. The nodes are on loopback, and none of them runs."""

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
        self.systemd = Systemd(root / "etc/systemd/system")
        python = root / "opt/raftstore/bin/python"
        self.machine = Machine(root, os.geteuid(), python, (), str(root / "sys/fs/bpf"), self.systemd)

    def change(self, **fields):
        self.machine = replace(self.machine, **fields)

    def install(self, bundle, **arguments):
        return install(bundle, self.machine, **arguments)

    def uninstall(self, **arguments):
        return uninstall(self.machine, **arguments)

    def unit(self):
        return self.machine.unit_path.read_text()

    def everything(self):
        """Return what tells whether anything was changed, or only written again."""
        paths = {path: path.lstat() for path in self.root.rglob("*")}
        return {path: (about.st_ino, about.st_mode, about.st_mtime_ns) for path, about in paths.items()}, [
            *self.systemd.calls
        ]

    def contents(self):
        return {path.relative_to(self.root): path.read_bytes() for path in self.root.rglob("*") if path.is_file()}
