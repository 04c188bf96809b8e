"""What the gateways of a hook publish about their denials, and what then holds."""

import pytest

from raftstore.hook import instances as hook_instances
from raftstore.hook.denials import Origin, SharedDenials
from raftstore.hook.instances import Port, parse_instances, parse_login
from raftstore.protocol.ops import FEW_CHANGES

GATEWAYS = ("vpn-1", "vpn-2", "x" * 32)


def denying(*names, instance="main", file="list"):
    return f"instance {instance}\nfile {file}\n" + "".join(f"deny name {name}\n" for name in names)


class Cluster:
    def __init__(self):
        self.entries = {}
        self.runs = dict.fromkeys(GATEWAYS, "first")
        self.members = set(GATEWAYS)

    @property
    def shared(self):
        return SharedDenials(dict(self.entries))

    def publish(self, gateway, output, after_each=lambda: None):
        """Write what the hook's output calls for, one entry at a time, and return how many that were."""
        instances = parse_instances(f"{output}end\n".encode())
        lifted = self.shared.withdrawn(gateway, instances)
        changes = self.shared.changes(gateway, instances, lifted=lifted, runs=self.runs, members=self.members)
        for name, value in changes.items():
            assert FEW_CHANGES.allows([(name, value)])
            self.entries = {key: kept for key, kept in (self.entries | {name: value}).items() if kept is not None}
            after_each()
        return len(changes)

    def denies(self, name, instance="main"):
        return self.shared.origin_of(parse_login(name, f"instance {instance}")) is not None


@pytest.fixture
def cluster():
    return Cluster()


def test_a_denial_holds_until_every_gateway_has_lifted_it(cluster):
    cluster.publish("vpn-1", denying("alice"))
    cluster.publish("vpn-2", denying("alice"))
    cluster.publish("vpn-1", denying())
    assert cluster.denies("alice") and not cluster.denies("bob")
    cluster.publish("vpn-2", denying())
    assert not cluster.denies("alice")


def test_a_gateway_lacks_a_denial_until_it_has_it_in_any_file(cluster):
    cluster.publish("vpn-1", denying("alice", "bob"))
    cluster.publish("vpn-2", denying("bob", file="other"))
    assert cluster.shared.lacking("vpn-2") == {Origin("vpn-1", "main", "list"): 1}
    assert not cluster.shared.lacking("vpn-1")
    cluster.publish("vpn-2", denying("alice", "bob", file="other"))
    assert not cluster.shared.lacking("vpn-2")


@pytest.mark.parametrize("output", ["", "instance main\nunreadable\n", "instance main\nunreadable list\n"])
def test_a_denial_that_the_hook_cannot_see_is_not_lifted(cluster, output):
    cluster.publish("vpn-1", denying("alice"))
    cluster.publish("vpn-1", output)
    assert cluster.denies("alice") and not cluster.denies("bob")


def test_an_unreadable_file_does_not_keep_the_denials_of_another(cluster):
    cluster.publish("vpn-1", denying("alice"))
    cluster.publish("vpn-1", denying() + "unreadable other\n")
    assert not cluster.denies("alice")


def test_a_denial_spares_the_other_instances_of_its_gateway(cluster):
    cluster.publish("vpn-1", denying("alice", "bob", instance="admins") + denying("bob"))
    cluster.publish("vpn-2", denying("bob"))
    assert cluster.denies("alice", "admins") and not cluster.denies("alice", "main")
    assert cluster.denies("bob", "unknown") and not cluster.denies("alice", "unknown")
    assert not cluster.shared.lacking("vpn-2")


@pytest.mark.parametrize("lacking", ["first", "second", "third", None])
def test_an_unknown_instance_gets_only_the_denials_of_all_known_ones(cluster, lacking):
    names = {instance: ["bob"] if instance == lacking else ["alice"] for instance in ("first", "second", "third")}
    cluster.publish("vpn-1", "".join(denying(*denied, instance=instance) for instance, denied in names.items()))
    assert cluster.denies("alice", "unknown") is (lacking is None)


@pytest.mark.parametrize("left", [denying("alice", instance="admins"), ""], ids=["one stops", "both stop"])
def test_a_denial_spares_an_instance_while_that_restarts(cluster, left):
    cluster.publish("vpn-1", denying("alice", instance="admins") + denying())
    cluster.publish("vpn-2", denying())
    for run in ("first", "second"):
        cluster.runs["vpn-1"] = run
        cluster.publish("vpn-1", left)
        assert cluster.denies("alice", "admins")
        assert not cluster.denies("alice", "main") and not cluster.denies("alice", "unknown")
        assert not cluster.shared.lacking("vpn-2")
    assert cluster.publish("vpn-1", left) == 0


def test_a_denial_spares_an_instance_while_it_is_first_published(cluster):
    def check():
        assert not cluster.denies("alice", "main")

    assert cluster.publish("vpn-1", denying("alice", instance="admins") + denying(), check) > 1


INSTANCES = ("main", "old", "unknown")


@pytest.mark.parametrize(
    "earlier", [denying(instance="old"), denying(instance="old") + denying()], ids=["renamed", "removed"]
)
@pytest.mark.parametrize("is_at_once", [False, True])
def test_a_denial_reaches_every_instance_after_one_has_gone(cluster, earlier, is_at_once):
    cluster.publish("vpn-1", earlier)
    cluster.publish("vpn-2", denying(instance="old"))
    if not is_at_once:
        cluster.publish("vpn-1", denying())
    cluster.publish("vpn-1", denying("alice"))
    assert all(cluster.denies("alice", instance) for instance in INSTANCES)
    assert cluster.shared.lacking("vpn-2") == {Origin("vpn-1", "main", "list"): 1}
    assert cluster.publish("vpn-1", denying("alice")) == 0


@pytest.mark.parametrize("written", [1, 2])
def test_a_denial_reaches_a_removed_instance_after_an_interrupted_write(cluster, written):
    cluster.publish("vpn-1", denying() + denying(instance="old"))
    tables = []
    cluster.publish("vpn-1", denying("alice"), lambda: tables.append(cluster.entries))
    cluster.entries = tables[written - 1]
    cluster.publish("vpn-1", denying("alice"))
    assert cluster.denies("alice", "old")


def test_a_denial_reaches_a_removed_instance_once_all_running_ones_have_it(cluster):
    cluster.publish("vpn-1", denying() + denying(instance="tcp") + denying(instance="old"))
    cluster.publish("vpn-1", denying("alice") + denying(instance="tcp"))
    assert not cluster.denies("alice", "old")
    cluster.publish("vpn-1", denying("alice") + denying("alice", instance="tcp", file="other"))
    assert cluster.denies("alice", "old")


def test_a_denial_that_an_earlier_release_has_kept_from_a_removed_instance_reaches_it(cluster):
    cluster.publish("vpn-1", denying("alice"))
    cluster.entries["denials/vpn-1"] = b'{"run":"earlier","instances":["main"],"stopped":["old"]}'
    assert not cluster.denies("alice", "old")
    cluster.publish("vpn-1", denying("alice"))
    assert cluster.denies("alice", "old")


@pytest.mark.parametrize("earlier", ["alice", "bob"], ids=["before the renaming", "after it"])
def test_a_denial_is_lifted_for_a_renamed_instance_too(cluster, earlier):
    cluster.publish("vpn-1", denying(earlier, instance="old"))
    for output in (denying("alice"), denying("alice", file="other")):
        cluster.publish("vpn-1", output)
        assert cluster.denies("alice", "old")
    cluster.publish("vpn-1", denying())
    assert not any(cluster.denies("alice", instance) for instance in INSTANCES)


def test_only_its_own_gateway_lifts_a_denial_for_a_renamed_instance(cluster):
    cluster.publish("vpn-1", denying(instance="old"))
    cluster.publish("vpn-1", denying("alice"))
    cluster.publish("vpn-2", denying("alice", instance="old"))
    cluster.publish("vpn-2", denying(instance="old"))
    assert cluster.denies("alice", "old")


def test_renaming_one_instance_while_another_is_stopped_widens_no_denial(cluster):
    cluster.publish("vpn-1", denying("alice", instance="admins") + denying())
    cluster.publish("vpn-1", denying("alice", instance="staff"))
    assert not cluster.denies("alice", "main")


def test_an_instance_that_returns_speaks_for_itself_only(cluster):
    cluster.publish("vpn-1", denying(instance="admins") + denying(file="other"))
    cluster.publish("vpn-1", denying("alice", "bob", instance="admins"))
    cluster.publish("vpn-2", denying("bob"))
    del cluster.runs["vpn-2"]
    cluster.publish("vpn-1", denying("alice", "bob", instance="admins") + denying(file="other"))
    assert not cluster.denies("alice") and cluster.denies("bob")


def test_the_instances_that_stopped_longest_ago_are_forgotten(cluster):
    for number in range(200):
        cluster.publish("vpn-1", denying(instance=f"{number:064}"))
    assert cluster.publish("vpn-1", denying("alice")) < 50
    assert cluster.denies("alice", f"{0:064}") and cluster.denies("alice", f"{199:064}")
    assert cluster.publish("vpn-1", denying("alice")) == 0


@pytest.mark.parametrize("fate", ["is down", "was downgraded", "has stopped its VPN"])
def test_a_gateway_lifts_a_denial_for_one_that_cannot(cluster, fate):
    cluster.publish("vpn-1", denying("alice", "bob"))
    cluster.publish("vpn-2", denying("alice"))
    if fate == "is down":
        del cluster.runs["vpn-1"]
    elif fate == "was downgraded":
        cluster.runs["vpn-1"] = "second"
    else:
        cluster.publish("vpn-1", "")
    cluster.publish("vpn-2", denying())
    assert not cluster.denies("alice") and cluster.denies("bob")


def test_a_denial_that_moves_to_another_file_is_not_lifted_for_a_lost_gateway(cluster):
    cluster.publish("vpn-1", denying("alice"))
    cluster.publish("vpn-2", denying("alice"))
    del cluster.runs["vpn-1"]
    cluster.publish("vpn-2", denying("alice", file="other"))
    assert cluster.shared.has_any("vpn-1")


def test_the_denials_of_a_removed_node_are_deleted(cluster):
    cluster.publish("vpn-1", denying("alice"))
    cluster.members.remove("vpn-1")
    cluster.publish("vpn-2", denying())
    assert list(cluster.entries) == ["denials/vpn-2"]


def test_no_denial_of_a_long_list_lapses_while_it_changes(cluster):
    names, gateway, file = [f"user-{number}" for number in range(300)], GATEWAYS[2], "𝄞" * 500
    cluster.publish(gateway, denying(*names, file=file))
    assert cluster.publish(gateway, denying(*names, file=file)) == 0
    assert cluster.publish(gateway, denying(*names, "one-more", file=file)) <= 3

    def check():
        shared = cluster.shared
        assert all(shared.origin_of(parse_login(name, "")) for name in names[1:])

    assert cluster.publish(gateway, denying(*names[1:], file=file), check)
    assert not cluster.denies(names[0])


@pytest.mark.parametrize("value", [b"", b"\xff", b"[]", b'{"run":1}', b'{"instance":[],"file":""}\nabc'])
def test_a_foreign_entry_denies_nobody(cluster, value):
    cluster.entries["denials/vpn-2/mine"] = value
    cluster.publish("vpn-1", denying("alice"))
    assert cluster.denies("alice") and not cluster.denies("bob")


def test_denials_beyond_the_limit_are_left_out(monkeypatch):
    monkeypatch.setattr(hook_instances, "DENIALS_MAX", 2)
    [instance] = parse_instances(f"{denying('a', 'b', 'c')}end".encode()).values()
    assert instance.is_cut_off and len(instance.denials["list"]) == 2


@pytest.mark.parametrize(
    "output", ["", "instance a\ndeny name al", "device tun0\nend", "instance a\nport 0/udp\nend", "instance a\nx\nend"]
)
def test_a_malformed_answer_is_refused_as_a_whole(output):
    with pytest.raises(ValueError, match=r"line|not a port"):
        parse_instances(output.encode())


def test_a_login_may_have_words_of_a_later_release():
    login = parse_login("alice", "device tun0\tport 1194/udp\tcolor blue\t\tdevice ")
    assert login.places == {"tun0", Port(1194, "udp")}
