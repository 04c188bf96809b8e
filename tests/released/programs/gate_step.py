"""Performs one step of the gateway "vpn" on its gate at the device `cable`: gate_step.py STEP PORT"""

import sys

from raftstore.gate import FOR_GOOD, Gate, Passage

step, port = sys.argv[1], int(sys.argv[2])
if step == "uninstall":
    from raftstore.install.gate_remains import GateRemains  # This is slow, so the other steps skip it.

    remains = GateRemains("vpn", "/sys/fs/bpf")
    remains.shut()
    assert remains.why_needed() is None
    for planned in remains.steps():
        planned.take()
else:
    gate = Gate.open("vpn")
    for_everybody = "jeq r0 0 gated\n jne r0 0 pass\ngated:\n"  # represents the exemption for a warm standby's probes
    passage = Passage(for_everybody, for_everybody) if step == "stand by" else Passage()
    gate.attach_port("cable", port, _passage=passage)
    gate.open_until({"serve": FOR_GOOD, "lose the lease": 1_000, "stand by": 0, "shut": 0}[step])
    assert gate.is_attached()
