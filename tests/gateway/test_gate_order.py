"""The gate runs before other BPF programs, or reports that it cannot."""

import os
import select
import subprocess
import sys

import pytest

from raftstore.doctor.gateway import check_order
from raftstore.doctor.report import Verdict
from raftstore.gate import FOR_GOOD, Gate
from raftstore.gate import order as gate_order
from raftstore.gate.links import pinned_links
from raftstore.gate.order import DISPLACEMENT_WINDOW_NS, DISPLACEMENTS_MAX, Displacements
from raftstore.system import bpf
from raftstore.testing.child import python_environment
from tests.gateway.gate_rig import AGENT, FAR, NEAR, PORT, passes
from tests.support.foreign_programs import DROP, add_tc_filter, add_tcx_program, need_tcx

pytestmark = pytest.mark.real_clock


@pytest.fixture(params=["tcx", "tc", "tc without tcx"])
def add_foreign(request, site, monkeypatch):
    """A function that attaches an accept-all program as close to the front as possible."""
    if request.param == "tc without tcx":
        monkeypatch.setattr(bpf, "query_tcx", lambda number, direction: None)
    return lambda: (add_tcx_program if request.param == "tcx" else add_tc_filter)(site.near, "cable")


def is_attached(site, gate=None):
    return site.near.inside((gate or site.gate).is_attached)


def doctor(site):
    return site.near.inside(lambda: check_order("vpn", ["cable", "missing"]))


def test_the_gate_goes_before_an_existing_program(site, add_foreign):
    add_foreign()
    site.attach(site.gate.attach_port, "cable", PORT)
    assert passes(site) == set()


def test_a_displaced_gate_puts_itself_first_again(site, add_foreign):
    site.attach(site.gate.attach_port, "cable", PORT)
    add_foreign()
    assert is_attached(site) and site.gate.why_bypassed is None
    assert passes(site) == set()
    assert site.near.inside(lambda: gate_order.show_filters("cable", "ingress")).count("raftstore-vpn") == 1
    site.gate.open_until(FOR_GOOD)
    assert passes(site) == {"in", "out"}


def test_a_new_process_puts_a_displaced_gate_first_again(site, add_foreign):
    site.attach(site.gate.attach_port, "cable", PORT)
    add_foreign()
    site.attach(Gate.open("vpn", bpffs=site.bpffs).attach_port, "cable", PORT)
    assert passes(site) == set()


@pytest.mark.parametrize("add_foreign", ["tcx", "tc without tcx"], indirect=True)
def test_doctor_names_what_runs_before_the_gate(site, add_foreign):
    site.attach(site.gate.attach_port, "cable", PORT)
    assert [check.verdict for check in doctor(site)] == [Verdict.OK]
    add_foreign()
    assert passes(site) == {"in", "out"}
    ingress, egress = doctor(site)
    assert ingress.verdict is egress.verdict is Verdict.WARNING
    assert ingress.detail.endswith(" runs before the gate on cable (ingress)")
    assert is_attached(site) and [check.verdict for check in doctor(site)] == [Verdict.OK]


@pytest.mark.parametrize("add_foreign", ["tcx", "tc without tcx"], indirect=True)
def test_a_program_that_keeps_going_first_bypasses_the_gate(site, add_foreign):
    site.attach(site.gate.attach_port, "cable", PORT)
    for _ in range(DISPLACEMENTS_MAX):
        assert site.gate.why_bypassed is None
        add_foreign()
        assert is_attached(site)
    assert "before the gate on cable (egress), and keeps moving back to the front" in site.gate.why_bypassed


def test_only_frequent_displacements_of_one_hook_count_and_a_quiet_period_resets_them():
    displacements = Displacements()
    for i in range(2 * DISPLACEMENTS_MAX):
        displacements.note(f"eth{i}", "ingress", "an agent starts", 0)
        displacements.note("wg0", "ingress", "it restarts now and then", i * DISPLACEMENT_WINDOW_NS)
        assert displacements.why_bypassed(i * DISPLACEMENT_WINDOW_NS) is None
    now_ns = 100 * DISPLACEMENT_WINDOW_NS
    for _ in range(DISPLACEMENTS_MAX):
        displacements.note("wg0", "ingress", "it fights", now_ns)
    now_ns += DISPLACEMENT_WINDOW_NS - 1
    displacements.note("wg0", "ingress", "it fights", now_ns)
    assert displacements.why_bypassed(now_ns + DISPLACEMENT_WINDOW_NS - 1).startswith("it fights")
    assert displacements.why_bypassed(now_ns + DISPLACEMENT_WINDOW_NS) is None


def test_a_gate_for_which_there_is_no_room_is_bypassed_immediately(site):
    for _ in range(bpf.TCX_PROGRAMS_MAX - 1):  # The kernel keeps the last slot empty.
        add_tcx_program(site.near, "cable", directions=["ingress"])
    site.attach(site.gate.attach_port, "cable", PORT)
    assert "the kernel refuses another tcx program (the device has too many)" in site.gate.why_bypassed
    assert is_attached(site) and passes(site) == {"in"}


def test_gates_do_not_displace_each_other(site, add_foreign, monkeypatch):
    """A filter left by an earlier configuration, which this process never moves, does not count either."""
    monkeypatch.setattr(gate_order, "DISPLACEMENTS_MAX", 1)
    site.attach(Gate.open("vpn", bpffs=site.bpffs, watch=True).attach_port, "cable", PORT - 1)
    add_foreign()
    other = Gate.open("vpn-b", bpffs=site.bpffs, watch=True)
    site.attach(site.gate.attach_port, "cable", PORT)
    site.attach(other.attach_port, "cable", PORT + 2)
    assert is_attached(site) and is_attached(site, other)
    assert site.gate.why_bypassed is other.why_bypassed is None


@pytest.mark.parametrize("kind", ["tcx", "tc"])
def test_an_open_gate_lets_later_programs_run(site, kind):
    site.attach(site.gate.attach_tunnel, "cable")
    site.gate.open_until(FOR_GOOD)
    assert passes(site) == {"in", "out"}
    if kind == "tcx":
        add_tcx_program(site.near, "cable", DROP, is_first=False)
    else:
        add_tc_filter(site.near, "cable", DROP, priority=2)
    near, far = site.udp(site.near, NEAR[0]), site.udp(site.far, FAR[0])
    near.sendto(b"dropped", far.getsockname())
    far.sendto(b"dropped", near.getsockname())
    assert select.select([near, far], [], [], 0.2)[0] == []


def test_the_gate_of_a_killed_process_stays_first_and_the_next_one_replaces_it(site):
    """The processes have only the capabilities of the systemd unit."""
    need_tcx(site.near)
    limited = ["setpriv", "--bounding-set=-all,+net_admin,+bpf"]
    agent = AGENT.replace('attach_tunnel("cable")', f'attach_port("cable", {PORT})')
    command = [*site.near.enter, *limited, sys.executable, "-c", agent, "/sys/fs/bpf"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    for is_first in (False, True):
        add_tcx_program(site.near, "cable", is_first=is_first)
        with subprocess.Popen(command, env=python_environment(), text=True, bufsize=1, **pipes) as process:
            process.stdin.write("renew\n")
            answer = process.stdout.readline()
            process.kill()
        assert answer == "renewed\n"
        site.gate.shut()
        assert passes(site) == set()
        assert len(pinned_links(site.bpffs)) == 2


def test_a_change_of_tcx_is_noticed_and_a_lost_link_comes_back(site):
    need_tcx(site.near)
    site.attach(site.gate.attach_port, "cable", PORT)
    assert is_attached(site) and not site.near.inside(site.gate.has_tcx_changed)
    for link in pinned_links(site.bpffs):
        link.remove()
    assert site.near.inside(site.gate.has_tcx_changed) and is_attached(site)
    add_tcx_program(site.near, "cable", is_first=False)
    assert passes(site) == set()


def test_the_links_of_removed_devices_do_not_pile_up(site):
    site.attach(site.gate.attach_tunnel, "cable")
    count = len(os.listdir(site.bpffs))
    site.connect()
    site.attach(site.gate.attach_tunnel, "cable")
    assert len(os.listdir(site.bpffs)) == count
