"""`examine`, and the checks of a running gateway, with a slow name server."""

from raftstore.doctor import examine
from raftstore.doctor.watch import find_objections
from tests.waits.outages import NameServer, named_cluster, silent_at


def test_a_slow_name_server_is_no_problem_but_a_silent_port_is(bare_host, tmp_path, monkeypatch):
    config = named_cluster(tmp_path).config
    with NameServer(monkeypatch, delay_s=5) as names:
        names.address = "192.0.2.1"
        bare_host.ip(f"address add {names.address}/32 dev lo")
        with bare_host.inside(lambda: silent_at(config.node("vpn-2").peer, names.address)):
            report = bare_host.inside(lambda: examine(config, "vpn-1", timeout_s=2))
        objections = bare_host.inside(lambda: find_objections(config, "vpn-1", (), has_gate=False))
    assert [check for check in (*report.checks, *objections) if "resolve" in check.detail] == []
    assert any("is open, but no node of this cluster answers" in check.detail for check in report.checks)
