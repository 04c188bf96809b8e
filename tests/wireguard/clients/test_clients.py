"""Tests of what a new client gets, and of the messages that report what a machine lacks."""

import pytest

from raftstore.errors import InvalidArgument
from raftstore.system.programs import CommandError, run
from raftstore.wireguard.clients import entry as clients
from raftstore.wireguard.clients.client_file import configuration, qr_code
from raftstore.wireguard.clients.keys import check_key, new_key, public_key
from raftstore.wireguard.clients.roster import free_addresses

# The example of RFC 7748, section 6.1
ALICE_PRIVATE = "dwdtCnMYpX08FsFyUbJmRd9ML4frwJkqsXf7pR25LCo="
ALICE_PUBLIC = "hSDwCYkwp1R0i33ctD73Wg2/Og0mOBr066SpjqqbTmo="


def test_the_public_key_belongs_to_the_private_key() -> None:
    assert public_key(ALICE_PRIVATE) == ALICE_PUBLIC


def test_all_gateways_read_the_same_clients_from_the_shared_table() -> None:
    """Other programs may keep their own entries in the table, and a newer release may add fields to a client."""
    alice = clients.ClientEntry(ALICE_PUBLIC, ("10.0.0.129", "fd00::8:1"), new_key())
    newer = alice.pack()[:-1] + b',"more":1}'
    entries = {clients.CLIENTS + "alice": alice.pack(), "other": b"\xff", clients.CLIENTS + "bob": newer}
    assert clients.clients_in(entries) == {"alice": alice, "bob": alice}


def test_a_client_that_is_added_again_gets_a_different_entry() -> None:
    """Otherwise a gateway that was cut off would not notice that the client was gone for a while."""
    alice = clients.ClientEntry(ALICE_PUBLIC, ("10.0.0.129",), new_key())
    first, second = alice.pack(), alice.pack()
    assert first != second
    assert clients.ClientEntry.read(first) == clients.ClientEntry.read(second) == alice


@pytest.mark.parametrize("wrong", ["", "alice", ALICE_PUBLIC[:-1], ALICE_PUBLIC + "\n", "A" * 43 + "é", "AAAA"])
def test_an_invalid_key_is_refused(wrong: str) -> None:
    """A key becomes an argument of `wg`, so it must not be anything else."""
    with pytest.raises(InvalidArgument, match="44 characters"):
        check_key(wrong)


@pytest.mark.parametrize("wrong", ["", "-alice", "alice smith", "a" * 49, "alice\n", "alice/1"])
def test_a_confusing_name_is_refused(wrong: str) -> None:
    assert clients.check_name("alice.phone-2") == "alice.phone-2"
    with pytest.raises(InvalidArgument, match="letters, digits"):
        clients.check_name(wrong)


def test_a_client_gets_the_first_free_addresses() -> None:
    """A second range of the same IP version is used when the first one is full."""
    both = ["10.0.0.128/25", "fd00::8:0/112"]
    assert free_addresses(both, []) == ("10.0.0.129", "fd00::8:1")
    assert free_addresses(both, ["10.0.0.129", "10.0.0.131", "fd00:0::8:1"]) == ("10.0.0.130", "fd00::8:2")
    full = ["10.0.0.1", "10.0.0.2"]
    assert free_addresses(["10.0.0.0/30", "10.0.1.0/30"], full) == ("10.0.1.1",)
    with pytest.raises(InvalidArgument, match="all IPv4 addresses are taken; remove a client"):
        free_addresses(["10.0.0.0/30", "fd00::8:0/112"], full)


def test_the_configuration_fits_into_a_qr_code() -> None:
    """The data path tests connect with such a configuration."""
    text = configuration(
        ALICE_PRIVATE,
        ["10.0.0.129", "fd00::8:1"],
        server_key=ALICE_PUBLIC,
        endpoint="198.51.100.10:51820",
        networks=["10.0.0.0/24", "fd00::/64"],
    )
    assert "PersistentKeepalive = 25\n" in text
    lines = qr_code(text).splitlines()
    assert len({len(line) for line in lines}) == 1
    assert len(lines) < 40, "it does not fit into a terminal"


def test_a_command_that_cannot_work_says_what_to_do(monkeypatch: pytest.MonkeyPatch) -> None:
    """Errors that the caller expects are ignored, and no others."""
    refusal = "echo RTNETLINK answers: Operation not permitted >&2; exit 2"
    with pytest.raises(CommandError, match=r"Operation not permitted; run this as root"):
        run("sh", "-c", refusal)
    run("sh", "-c", refusal, ignore=["not permitted"])
    with pytest.raises(CommandError, match="not permitted"):
        run("sh", "-c", f"echo No such process >&2; {refusal}", ignore=["No such process"])
    with pytest.raises(CommandError, match="failed: exit status 3"):
        run("sh", "-c", "exit 3", ignore=["No such process"])
    monkeypatch.setattr("shutil.which", lambda *_, **__: None)
    with pytest.raises(CommandError, match="run `apt install wireguard-tools`"):
        run("wg", "show")
