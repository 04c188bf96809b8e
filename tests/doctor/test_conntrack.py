"""`raftstore doctor` on a machine whose conntrack table fills up. The limit is the host's, so the sysctls are fakes."""

import json
import shlex
import sys

import pytest

from raftstore.testing.files import write_cluster
from tests.wireguard.rig import sh

pytestmark = pytest.mark.real_clock

STATEFUL = "table inet own { chain input { type filter hook input priority 0; ct state invalid drop; }; }"
NAT = "table ip own { chain out { type nat hook postrouting priority 100; masquerade; }; }"
STATELESS = "table inet own { chain input { type filter hook input priority 0; tcp dport 23 drop; }; }"


def checks_with(host, config, entries, rules):
    host.run("nft", "-f", "-", text=rules)
    script = "mount -t tmpfs tmpfs $0; echo 1000 >$0/nf_conntrack_max; echo $1 >$0/nf_conntrack_count"
    host.run("sh", "-ec", script, "/proc/sys/net/netfilter", str(entries))
    doctor = [sys.executable, "-m", "raftstore", "doctor", "--config", str(config.source), "--node", "vpn-2"]
    return json.loads(sh(host, f"{shlex.join(doctor)} -o json --timeout 60 || true"))["checks"]


@pytest.mark.parametrize(
    ("entries", "rules", "verdicts"),
    [(1000, STATEFUL, ["problem"]), (900, NAT, ["warning"]), (500, NAT, []), (1000, STATELESS, [])],
    ids=["full", "nearly full", "half full", "not tracking"],
)
def test_the_table_is_reported_if_a_rule_depends_on_it(host, config, entries, rules, verdicts):
    found = [check for check in checks_with(host, config, entries, rules) if check["name"] == "conntrack"]
    assert [check["verdict"] for check in found] == verdicts
    for check in found:
        assert "sysctl -w net.netfilter.nf_conntrack_max=2000" in check["remedy"]
        assert "To move the clients, if `raftstore status` shows that another" in check["remedy"]


def test_a_full_table_is_blamed_for_unreachable_ports(host, tmp_path):
    config = write_cluster(tmp_path, {"vpn-1": {"peer": "10.20.0.1:7400"}, "vpn-2": {"peer": "10.20.0.2:7400"}})
    checks = checks_with(host, config, 1000, STATEFUL)
    [remedy] = [check["remedy"] for check in checks if "cannot be reached" in check["detail"]]
    assert "nf_conntrack_max" in remedy and "firewall" not in remedy
