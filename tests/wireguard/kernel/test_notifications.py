"""Which changes the kernel reports, when they make a check due, and that routes are read only after a change."""

from types import SimpleNamespace

import pytest

from raftstore.system.programs import which
from raftstore.wireguard.kernel import changes, notifications, routes
from raftstore.wireguard.kernel.changes import PAUSE_S, ROUTING, SWEEP_S, CheckSchedule, KernelChanges
from raftstore.wireguard.kernel.notifications import Notifications, Subject
from tests.wireguard.rig import sh

pytestmark = pytest.mark.real_clock

SETUP, LEARNED, TUNNEL, FILTERS, FIREWALL, NEIGHBOURS = Subject
# The first two numbers are route message types, which a filter must not mistake for a device.
DEVICES = """
    echo 1 > /proc/sys/net/ipv6/conf/default/disable_ipv6
    ip link add tunnel index 25 up type veth peer name inner index 24; ip link set inner up
    ip link add outer up type veth peer name router; ip link set router up
    echo 0 > /proc/sys/net/ipv6/conf/tunnel/accept_dad; echo 0 > /proc/sys/net/ipv6/conf/tunnel/disable_ipv6
    ip address add 203.0.113.1/24 dev outer
"""
# The kernel also reports a link shortly after it has changed, so links come last.
NOTIFIED = [
    ("ip route add 10.8.0.1 dev tunnel; ip route add fd00:8::1 dev tunnel", set()),
    ("ip route del 10.8.0.1 dev tunnel", {TUNNEL}),
    ("ip route del fd00:8::1 dev tunnel", {TUNNEL}),
    ("ip route add 11.0.0.0/8 via 203.0.113.7 proto 186", {LEARNED}),
    ("ip route add blackhole 12.0.0.0/8 proto 12; ip route del 12.0.0.0/8", {LEARNED}),
    ("ip route add default via 203.0.113.7 proto 186", {SETUP}),
    ("ip route add 13.0.0.0/8 via 203.0.113.7", {SETUP}),
    ("ip route add 13.0.0.0/8 dev outer table 5182 proto kernel", {SETUP}),
    ("ip rule add priority 7 lookup 7", {SETUP}),
    ("ip -6 rule add priority 7 lookup 7", {SETUP}),
    ("ip address add 203.0.113.100 dev lo", {SETUP}),
    ("cd /proc/sys/net/ipv4/conf/outer; echo $((1 - $(cat forwarding))) > forwarding", {SETUP}),
    ("echo 1 > /proc/sys/net/ipv4/conf/outer/proxy_arp", {SETUP}),
    ("tc qdisc add dev outer clsact; tc qdisc add dev tunnel clsact", {FILTERS}),
    ("tc qdisc del dev outer clsact", {FILTERS}),
    ("tc qdisc del dev tunnel clsact", {FILTERS, TUNNEL}),
    ("nft add table inet any", {FIREWALL}),
    ("ip neigh add 10.8.0.2 dev inner lladdr 2:0:0:0:0:1; ip neigh add 10.8.0.2 dev outer nud failed", set()),
    ("ip neigh replace 10.8.0.2 dev inner nud failed", {NEIGHBOURS}),
    ("ip link set outer mtu 1400", {SETUP}),
    ("ip link set inner mtu 1400", {SETUP, TUNNEL}),
]


@pytest.fixture
def host(bare_host):
    if missing := [program for program in ("tc", "nft") if which(program) is None]:
        pytest.skip(f"install {missing[0]}")
    sh(bare_host, DEVICES)
    settled = "[ $(ip -oneline link | grep -c 'state UP') = 4 ] && ip -6 route show table local | grep -q 'local fe80'"
    sh(bare_host, f"until {settled}; do sleep 0.05; done; ip rule add priority 6 lookup 6")
    return bare_host


@pytest.fixture
def clock(monkeypatch):
    made = SimpleNamespace(now_s=1_000.0)
    for module in (changes, routes):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: made.now_s))
    return made


def learn(host, count, first=11):
    host.ip(*(f"route add {first}.{n // 256}.{n % 256}.0/24 via 203.0.113.7 proto 186" for n in range(count)))


def look(host, schedule):
    """Run the check if it is due, and return whether it was."""

    def work():
        if is_due := schedule.is_due():
            with schedule.checking():
                pass
        return is_due

    return host.inside(work)


def test_each_change_is_reported_for_its_own_subjects(host):
    heard = Notifications(Subject, "tunnel", "inner")
    assert host.inside(heard.news) == set(Subject)
    assert heard.unheard == {}
    for script, subjects in NOTIFIED:
        sh(host, script)
        assert host.inside(heard.news) == subjects, script
        assert host.inside(heard.news) == set()


def test_an_overflow_is_reported_once_and_hides_nothing(host):
    heard = Notifications(Subject, "tunnel", "inner")
    sh(host, "ip route add 10.8.0.1 dev tunnel")
    host.inside(heard.news)
    learn(host, 2_000)
    sh(host, "ip route del 10.8.0.1 dev tunnel")
    dropped = [int(line.split()[8]) for line in sh(host, "tail -n +2 /proc/net/netlink").splitlines()]
    assert max(dropped) > 1_900
    assert host.inside(heard.news) == {LEARNED, TUNNEL}
    assert host.inside(heard.news) == set()
    learn(host, 1, first=12)
    assert host.inside(heard.news) == {LEARNED}


def test_a_recreated_tunnel_is_watched(host):
    heard = Notifications([TUNNEL, FIREWALL], "tunnel", "outer")
    host.inside(heard.news)
    sh(host, "ip link del tunnel; ip link add tunnel up type veth; ip route add 10.8.0.1 dev tunnel")
    assert host.inside(heard.news) == {TUNNEL, FIREWALL}
    sh(host, "ip route del 10.8.0.1 dev tunnel")
    assert host.inside(heard.news) == {TUNNEL}


def test_a_check_is_due_after_a_change_and_for_the_sweep_and_is_rate_limited_in_a_storm(host, clock):
    schedule = CheckSchedule(KernelChanges(Subject, "tunnel", "inner"), ROUTING)

    def looks_within(seconds, script=":"):
        count = 0
        for _ in range(seconds):
            sh(host, script)
            clock.now_s += 1
            count += look(host, schedule)
        return count

    assert looks_within(10, "nft add table inet other; nft delete table inet other") == 1
    assert looks_within(1, "ip route add 11.0.0.0/8 via 203.0.113.7 proto 186") == 1
    storm = "ip address add 192.0.2.1 dev lo; ip address del 192.0.2.1/32 dev lo"
    assert looks_within(int(3 * PAUSE_S), storm) == 3
    clock.now_s += SWEEP_S - 2
    assert [looks_within(1), looks_within(1)] == [0, 1]


def test_a_change_during_a_check_and_a_failed_check_make_another_one_due(host, clock):
    schedule = CheckSchedule(KernelChanges(Subject, "tunnel", "inner"), ROUTING, pause_s=0)

    def look_during(work):
        with schedule.checking():
            work()

    host.inside(lambda: look_during(lambda: sh(host, "ip rule add priority 7 lookup 7")))
    assert [look(host, schedule), look(host, schedule)] == [True, False]
    with pytest.raises(ZeroDivisionError):
        host.inside(lambda: look_during(lambda: 1 / 0))
    assert [look(host, schedule), look(host, schedule)] == [True, False]


def test_a_subject_without_notifications_is_polled(host, clock, monkeypatch):
    monkeypatch.setattr(notifications, "_NETLINK_NETFILTER", 31)  # The kernel has no such protocol.
    watch = KernelChanges(Subject, "tunnel", "inner")
    firewall, routing = CheckSchedule(watch, [FIREWALL]), CheckSchedule(watch, ROUTING)
    for count in range(3):
        assert [look(host, firewall), look(host, firewall), look(host, routing)] == [True, False, count == 0]
        clock.now_s += PAUSE_S
    assert watch.notifications.unheard == {FIREWALL: "Protocol not supported"}


@pytest.fixture
def dumps(monkeypatch):
    made = []
    dump = routes._dump
    monkeypatch.setattr(routes, "_kept", {})
    monkeypatch.setattr(routes, "_dump", lambda *arguments: made.append(arguments) or dump(*arguments))
    return made


def count_routes(host):
    return len(host.inside(lambda: routes.machine_routes(4, "tunnel")))


def test_the_routes_of_many_clients_are_not_read_again_and_delay_no_change(host, clock, dumps):
    host.ip(*(f"route add 10.8.{n // 256}.{n % 256} dev tunnel" for n in range(routes.MANY_ROUTES)))
    before = count_routes(host)
    count_routes(host)
    dumps.clear()
    sh(host, "ip route add 10.9.0.1 dev tunnel; ip route del 10.8.0.1 dev tunnel")
    clock.now_s += 3_600
    assert count_routes(host) == before and not dumps
    for number in (1, 2):
        sh(host, f"ip route add 1{number}.0.0.0/8 via 203.0.113.7 proto 186")
        assert count_routes(host) == before + number


def test_a_change_to_a_large_table_makes_a_check_due_once_that_can_see_it(host, clock, dumps, monkeypatch):
    monkeypatch.setattr(routes, "LEARNED_ROUTES_PER_S", 100)
    learn(host, routes.MANY_ROUTES)
    schedule = CheckSchedule(KernelChanges(ROUTING, "tunnel", "inner"), ROUTING, pause_s=0, sweep_s=10**6)
    before = count_routes(host)
    look(host, schedule)
    clock.now_s += 3_600
    assert [look(host, schedule), count_routes(host), look(host, schedule)] == [True, before, False]
    dumps.clear()

    learn(host, 1, first=12)
    clock.now_s += routes.REUSE_S
    assert [look(host, schedule), count_routes(host), dumps] == [False, before, []]
    clock.now_s += 21  # This many routes call for a 50 s interval.
    assert [look(host, schedule), count_routes(host), look(host, schedule)] == [True, before + 1, False]

    sh(host, "ip route add default via 203.0.113.7 proto 186")
    assert [look(host, schedule), count_routes(host), look(host, schedule)] == [True, before + 1, False]
    clock.now_s += routes.REUSE_S
    assert [look(host, schedule), count_routes(host), look(host, schedule)] == [True, before + 2, False]
    clock.now_s += 3_600
    assert [look(host, schedule), count_routes(host), len(dumps)] == [False, before + 2, 2]
