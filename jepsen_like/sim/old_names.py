"""Lets programs import the simulator's modules by the names that they had in release 0.8.0.

An old name yields the same module as the new one, so classes stay identical, and patches take effect.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType

PACKAGE = "jepsen_like.sim"
MOVED = {
    "arrival_watch": "hosts.arrival_watch",
    "arrivals": "callers.arrivals",
    "attach_calls": "callers.attach_calls",
    "attaches": "gateways.attaches",
    "audit": "machine.audit",
    "balancer": "gateways.balancer",
    "bounds": "plans.bounds",
    "causes": "gateways.causes",
    "certificates": "cluster.certificates",
    "choices": "gateways.choices",
    "claim_traffic": "hosts.claim_traffic",
    "clients": "gateways.clients",
    "clone": "cluster.clone",
    "cloud": "gateways.cloud",
    "crowd": "gateways.crowd",
    "defects": "patching",
    "defects_attach": "mutants.attach",
    "defects_clones": "mutants.clones",
    "defects_gateway": "mutants.gateway",
    "defects_health": "mutants.health",
    "defects_host": "mutants.host",
    "defects_leadership": "mutants.leadership",
    "defects_members": "mutants.members",
    "defects_modes": "mutants.modes",
    "defects_node": "mutants.node",
    "defects_ownership": "mutants.ownership",
    "defects_raft": "mutants.raft",
    "defects_restore": "mutants.restore",
    "defects_service": "mutants.service",
    "defects_short_lease": "mutants.short_lease",
    "defects_storage": "mutants.storage",
    "defects_workers": "mutants.workers",
    "disk": "machine.disk",
    "drains": "faults.drains",
    "evidence": "gateways.evidence",
    "faults_ailments": "faults.ailments",
    "faults_certificates": "faults.certificates",
    "faults_clones": "faults.clones",
    "faults_gateway": "faults.gateway",
    "faults_machine": "faults.machine",
    "faults_members": "faults.members",
    "faults_modes": "faults.modes",
    "faults_network": "faults.network",
    "faults_operator": "faults.operator",
    "faults_restore": "faults.restore",
    "faults_stalls": "faults.stalls",
    "faults_workers": "faults.workers",
    "findings": "detection.findings",
    "gates": "gateways.gates",
    "gateway": "machine.data_path",
    "hooks": "machine.hooks",
    "host_clients": "hosts.clients",
    "host_program": "hosts.program",
    "host_steps": "hosts.steps",
    "host_watch": "hosts.health",
    "host_writes": "hosts.writes",
    "kernel": "machine.kernel",
    "links": "machine.links",
    "load": "callers.load",
    "losses": "cluster.losses",
    "maps": "cluster.maps",
    "memory_disk": "machine.memory_disk",
    "meter": "gateways.meter",
    "mode_balanced": "gateways.mode_balanced",
    "mode_floating": "gateways.mode_floating",
    "modes": "gateways.modes",
    "network": "machine.network",
    "news": "cluster.news",
    "operators": "callers.operators",
    "overload": "workers.overload",
    "pace": "cluster.pace",
    "pair_faults": "cluster.pair_faults",
    "plan": "plans.plan",
    "plan_extras": "plans.extras",
    "plan_gateways": "plans.gateways",
    "plan_hosts": "plans.hosts",
    "probes": "machine.probes",
    "process": "cluster.process",
    "programs": "callers.programs",
    "promises": "callers.promises",
    "race_steps": "hosts.race_steps",
    "race_traffic": "hosts.race_traffic",
    "recipe": "callers.recipe",
    "repeat_watch": "hosts.repeat_watch",
    "replay": "detection.replay",
    "rivals": "callers.rivals",
    "scenes": "detection.scenes",
    "schedules_hosts": "schedules.hosts",
    "schedules_leadership": "schedules.leadership",
    "schedules_losses": "schedules.losses",
    "schedules_members": "schedules.members",
    "schedules_ownership": "schedules.ownership",
    "schedules_programs": "schedules.programs",
    "schedules_raft": "schedules.raft",
    "schedules_restore": "schedules.restore",
    "schedules_short_lease": "schedules.short_lease",
    "schedules_workers": "schedules.workers",
    "script": "schedules.script",
    "service": "gateways.service",
    "state_watch": "hosts.state_watch",
    "tunnels": "gateways.tunnels",
    "value_traffic": "hosts.value_traffic",
    "virtual_time": "machine.virtual_time",
    "visitors": "gateways.visitors",
    "watch": "cluster.watch",
    "worker_clients": "workers.clients",
    "worker_program": "workers.program",
    "worker_socket": "workers.socket",
    "worker_watch": "workers.watch",
    "world": "cluster.world",
}


class _OldNames(MetaPathFinder, Loader):
    def find_spec(self, fullname: str, path: object = None, target: object = None) -> ModuleSpec | None:
        package, _, name = fullname.rpartition(".")
        return ModuleSpec(fullname, self) if package == PACKAGE and name in MOVED else None

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        """Use no placeholder, because another thread that imports the same name would keep it."""
        module = moved_module(spec.name.rpartition(".")[2])
        spec.loader_state = module.__spec__
        return module

    def exec_module(self, module: ModuleType) -> None:
        """Python has just given the module the spec of its old name, so put its own back."""
        assert module.__spec__ is not None
        module.__spec__ = module.__spec__.loader_state


def install() -> None:
    sys.meta_path.append(_OldNames())


def moved_module(name: str) -> ModuleType:
    """Return the module that had this name. It is the `__getattr__` of the package too."""
    if name not in MOVED:
        raise AttributeError(f"module {PACKAGE!r} has no attribute {name!r}")
    return import_module(f"{PACKAGE}.{MOVED[name]}")


def names_in(package: str, *modules: str) -> Callable[[str], object]:
    """Return the `__getattr__` for a package that was one module, whose names are in these modules now."""

    def find(name: str) -> object:
        for module in modules:
            names = vars(import_module(f"{package}.{module}"))
            if name in names:
                return names[name]
        raise AttributeError(f"module {package!r} has no attribute {name!r}")

    return find
