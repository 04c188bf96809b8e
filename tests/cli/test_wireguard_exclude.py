"""`--exclude` takes a network out of an access list, and the commands say which entries of a list cannot work."""

import pytest

from raftstore.errors import InvalidArgument
from raftstore.manage.wireguard.changing import client_change
from raftstore.wireguard.clients.access import ACCESS_RULES_MAX
from tests.cli.wireguard_rig import alice, change, table

LAN = "10.0.0.0/24"
WEB = "10.0.0.20:443/tcp"
GUEST = ("0.0.0.0/0", f"!{LAN}")


@pytest.fixture
def full_tunnel(gateways):
    gateways.path.write_text(gateways.path.read_text().replace(LAN, "0.0.0.0/0"))
    return gateways


@pytest.fixture
def guest(full_tunnel):
    assert said(full_tunnel, "add", "alice", "--allow", "0.0.0.0/0", "--exclude", LAN) == ""
    return full_tunnel


def said(gateways, *words):
    """Run a command that succeeds, and return its remarks other than the wait for a lease."""
    result = gateways.run("wireguard", *words)
    assert result.exit_code == 0, result.output
    return " ".join(line for line in result.stderr.splitlines() if not line.startswith("The gateways serve"))


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (["--label", "x", "--keepalive", "25"], GUEST),
        (["--allow", f"0.0.0.0/0,{WEB}"], ("0.0.0.0/0", WEB, f"!{LAN}")),
        (["--exclude", "10.0.0.0/8, !172.16.0.0/12"], ("0.0.0.0/0", "!10.0.0.0/8", "!172.16.0.0/12")),
        (["--allow", "0.0.0.0/0 !10.0.0.0/8"], ("0.0.0.0/0", "!10.0.0.0/8")),
        (["--no-exclusions"], ("0.0.0.0/0",)),
        (["--allow", WEB, "--no-exclusions"], (WEB,)),
        (["--unrestricted"], ()),
    ],
)
def test_an_exclusion_stays_until_it_is_replaced_or_removed(guest, options, expected):
    change(guest, *options)
    assert alice(guest).allow == expected


@pytest.mark.parametrize(
    ("words", "cause"),
    [
        (["add", "bob", "--exclude", LAN], "such as 0.0.0.0/0 for everything else"),
        (["set", "alice", "--allow", f"!{LAN}"], "such as 0.0.0.0/0 for everything else"),
        (["set", "alice", "--exclude", ""], "empty"),
        (["set", "alice", "--exclude", WEB], "only whole addresses and networks"),
        (["set", "alice", "--exclude", "10.0.0.1/24"], "the host 10.0.0.1 or the network"),
        (["set", "alice", "--allow", f"0.0.0.0/0, ! {LAN}"], "not an IP address"),
        (["set", "alice", "--exclude", "0.0.0.0/0"], "would stay reachable; take 0.0.0.0/0 out of the list"),
        (["set", "alice", "--exclude", LAN, "--no-exclusions"], "Use either"),
        (["set", "alice", "--exclude", LAN, "--unrestricted"], "Use either"),
        (["set", "alice", "--allow", ",".join(f"10.1.0.{n}" for n in range(ACCESS_RULES_MAX))], "with --exclude"),
    ],
)
def test_a_doubtful_exclusion_is_refused(guest, words, cause):
    before = table(guest)
    result = guest.run("wireguard", *words)
    assert result.exit_code == 2 and cause in " ".join(result.output.split()) and table(guest) == before


def test_a_program_cannot_lift_exclusions_with_an_empty_list():
    with pytest.raises(InvalidArgument, match="empty"):
        client_change(exclude=[])


def test_an_exclusion_waits_for_level_6(full_tunnel):
    full_tunnel.maps.append(full_tunnel.maps[-1]._replace(level=5))
    said(full_tunnel, "add", "alice", "--allow", "0.0.0.0/0")
    before = table(full_tunnel)
    for words in (("add", "bob", "--allow", ",".join(GUEST)), ("set", "alice", "--exclude", LAN)):
        result = full_tunnel.run("wireguard", *words)
        assert result.exit_code == 1 and "needs protocol level 6" in result.stderr and table(full_tunnel) == before
        assert "RAFTSTORE_LEVEL_MAX" in result.stderr, "All nodes may be upgraded already."


@pytest.mark.parametrize(
    ("allow", "remark"),
    [
        (f"0.0.0.0/0 !{LAN} {WEB} 169.254.169.254:53", ""),
        (f"0.0.0.0/0 ::/0 !{LAN}", ""),  # The client has no IPv6 address.
        (
            f"{WEB} !{LAN}",
            f"because no larger destination contains it. The client still reaches {WEB}",
        ),
        ("10.1.0.0/24 !10.1.0.0/25 !10.1.0.128/25", "10.1.0.0/24 cannot work, because the list excludes all"),
        ("169.254.169.254:80/tcp", "metadata service"),
    ],
)
def test_an_entry_that_cannot_work_is_named(guest, allow, remark):
    for words in (("add", "bob"), ("set", "alice", "--no-exclusions")):
        remarks = said(guest, *words, "--allow", allow)
        assert remark in remarks and bool(remarks) == bool(remark)


def test_a_guest_without_a_full_tunnel_is_told_that_nothing_is_left(gateways):
    remarks = said(gateways, "add", "alice", "--allow", "0.0.0.0/0", "--exclude", f"{LAN},10.7.0.0/16")
    assert "0.0.0.0/0 cannot work" in remarks and "Excluding 10.7.0.0/16 changes nothing" in remarks


def test_an_entry_that_networks_no_longer_covers_does_not_prevent_a_change(guest):
    change(guest, "--allow", "0.0.0.0/0,192.168.1.1")
    said(guest, "client-settings", "--network", "10.0.0.0/8")
    assert "192.168.1.1 cannot work" in said(guest, "set", "alice", "--exclude", "10.0.0.0/16")
    assert guest.run("wireguard", "add", "bob", "--allow", "192.168.1.1").exit_code == 2


def test_an_exclusion_for_only_one_ip_version_is_named(full_tunnel):
    full_tunnel.path.write_text(full_tunnel.path.read_text().replace('/29"', '/29", "fd00:8::/64"'))
    assert "No IPv6 network is excluded" in said(full_tunnel, "add", "alice", "--allow", f"0.0.0.0/0 ::/0 !{LAN}")
    assert said(full_tunnel, "set", "alice", "--exclude", f"{LAN},fd00::/8") == ""


def test_two_restricted_clients_must_name_each_other(guest):
    remarks = said(guest, "add", "admin", "--address", "10.0.0.13", "--allow", f"{alice(guest).addresses[0]}:22/tcp")
    assert "the list of alice drops its replies. Add 10.0.0.13 to that list." in remarks
    assert said(guest, "set", "alice", "--allow", "0.0.0.0/0,10.0.0.13") == ""
    assert "in the list of admin cannot work" in said(guest, "set", "alice", "--allow", "0.0.0.0/0")


def test_show_names_the_list_beside_the_file(guest):
    shown = guest.run("wireguard", "show", "alice")
    assert f"restricted to 0.0.0.0/0, !{LAN}." in shown.stderr
    assert guest.json("wireguard", "show", "alice")["allow"] == list(GUEST)
    change(guest, "--unrestricted")
    unrestricted = guest.run("wireguard", "show", "alice")
    assert (unrestricted.stdout, unrestricted.stderr) == (shown.stdout, "")
