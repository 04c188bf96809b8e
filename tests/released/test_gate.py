"""The last release takes over from the current gate, and hands it back."""

import os
import subprocess

from raftstore.gate.links import pinned_links
from tests.gateway.gate_rig import PORT, passes
from tests.released.trees import PRESENT, environment
from tests.support.foreign_programs import add_tcx_program, need_tcx

BOTH = {"in", "out"}


def take(site, tree, step):
    """Take a step with the code of this tree, and return in which directions packets pass afterwards."""
    command = [*site.near.enter, *tree.command("gate_step.py", step, PORT)]
    ended = subprocess.run(command, env=environment(), capture_output=True, text=True)
    assert ended.returncode == 0, ended.stderr
    return passes(site)


def test_the_gate_obeys_whichever_release_has_opened_it_last(site, last_release):
    need_tcx(site.near)
    assert take(site, PRESENT, "shut") == set() and pinned_links(site.bpffs)
    for tree in (last_release, PRESENT):
        assert take(site, tree, "serve") == BOTH
        assert take(site, tree, "lose the lease") == set()
        assert take(site, tree, "stand by") == BOTH
        assert take(site, tree, "shut") == set()
        add_tcx_program(site.near, "cable", is_first=False)


def test_the_released_uninstall_removes_the_links(site, last_release):
    need_tcx(site.near)
    assert take(site, PRESENT, "lose the lease") == set()
    assert take(site, last_release, "uninstall") == BOTH
    assert [name for name in os.listdir(site.bpffs) if name.startswith("raftstore")] == []
    assert take(site, last_release, "serve") == BOTH  # with a new map
