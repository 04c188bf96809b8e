"""Reading the output of `tc`, for qdiscs that the test machine's kernel may lack."""

from raftstore.gate import placement as gate_placement

FILTER = "filter protocol all pref 1 bpf chain 0 handle 0x1 raftstore-vpn-1 direct-action\n"
QDISCS = (
    "qdisc mqprio 8001: root tc 2 map 0 0 0 0 1 1 1 1 0 0 0 0 0 0 0 0 \n"
    "             queues:(0:1) (2:3) \n"
    "qdisc pfifo_fast 0: parent 8001:4 bands 3\n"
    "qdisc clsact ffff: parent ffff:fff1 \n"
)


def test_a_qdisc_on_several_lines_hides_no_filter(monkeypatch):
    monkeypatch.setattr(gate_placement, "run", lambda *_, **__: QDISCS + FILTER)
    assert gate_placement._filters_of([("eth0", "ingress")]) == {("eth0", "ingress"): FILTER}
