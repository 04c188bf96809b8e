"""A release without tcx takes over from the current gate, whose tcx links it does not know, and hands it back."""

import os
import subprocess

import pytest

from raftstore.gate.links import pinned_links
from tests.gateway.gate_rig import PORT, passes
from tests.released import trees
from tests.released.releases import RELEASES
from tests.support.foreign_programs import add_tcx_program, need_tcx

BOTH = {"in", "out"}


@pytest.fixture
def old(tree_of):
    return tree_of(next(release for release in RELEASES if release.commit == "c71e050"))


def take(site, tree, step):
    """Take a step with the code of this tree, and return in which directions packets pass afterwards."""
    command = [*site.near.enter, *tree.command("gate_step.py", step, PORT)]
    ended = subprocess.run(command, env=trees.environment(), capture_output=True, text=True)
    assert ended.returncode == 0, ended.stderr
    return passes(site)


def test_the_links_follow_the_old_release_and_never_drop_the_probes_of_its_standby(site, old):
    need_tcx(site.near)
    assert take(site, trees.PRESENT, "shut") == set() and pinned_links(site.bpffs)
    assert take(site, old, "serve") == BOTH
    assert take(site, old, "lose the lease") == set()
    assert take(site, old, "stand by") == BOTH
    assert take(site, old, "shut") == set()
    add_tcx_program(site.near, "cable", is_first=False)
    assert take(site, trees.PRESENT, "shut") == set()
    assert take(site, trees.PRESENT, "stand by") == BOTH


def test_the_old_uninstall_removes_the_links(site, old):
    need_tcx(site.near)
    assert take(site, trees.PRESENT, "lose the lease") == set()
    assert take(site, old, "uninstall") == BOTH
    assert [name for name in os.listdir(site.bpffs) if name.startswith("raftstore")] == []
    assert take(site, old, "serve") == BOTH  # with a new map
