"""Public addresses in the cluster map and in cluster.conf. `tests/manage/test_public_addresses.py` has real nodes."""

import json

import msgpack
import pytest

from raftstore import ClusterConfig, ConfigError
from raftstore.members import (
    MEMBERS_MAX,
    SETTINGS_MAX,
    TEXT_MAX,
    difference,
    keeping_unspecified,
    map_as_dict,
    map_from_dict,
    plain_settings,
    read_map,
)
from raftstore.members.public_addresses import PUBLIC_ADDRESS_CHARS_MAX

ADDRESSES = {"a": "a.example.com:443", "b": "[2001:db8::2]:443"}


def config_with(addresses, **settings):
    nodes = [
        {"id": node_id, "peer": f"10.0.0.{number}:7400"} | ({} if address is None else {"public_address": address})
        for number, (node_id, address) in enumerate(addresses.items(), 1)
    ]
    return ClusterConfig.from_dict({"cluster": "test", "node": nodes, **settings})


def first_map(addresses, level=3):
    return config_with(addresses).first_map("c1", level, dict.fromkeys(addresses, 1))


def through_the_log(cluster_map):
    return read_map(msgpack.unpackb(msgpack.packb(cluster_map)))


@pytest.mark.parametrize(
    ("written", "read"),
    [
        ("VPN.Example.com:443", "vpn.example.com:443"),
        (" 198.51.100.1:0443 ", "198.51.100.1:443"),
        ("[2001:DB8:0::1]:443", "[2001:db8::1]:443"),
    ],
)
def test_each_spelling_is_normalized(written, read):
    assert str(config_with({"a": written}).node("a").public_address) == read
    assert first_map({"a": written}).public_address("a") == read


@pytest.mark.parametrize(
    ("written", "message"),
    [
        ("vpn.example.com", "the host or the port is missing. Write HOST:PORT."),
        ("udp://vpn.example.com:443/", "it is a URL. Write vpn.example.com:443."),
        ("2001:db8::1:443", "needs brackets"),
        ("0.0.0.0:443", "no host can have this address"),
        ("[fe80::1%eth0]:443", "means nothing on another machine"),
        ("198.51.100:443", "four numbers"),
        ("a:1 b:2", "needs brackets"),
        (f"{'x' * 60}.{'y' * 60}.com:443", f"at most {PUBLIC_ADDRESS_CHARS_MAX} characters"),
        ("", "not empty"),
        (443, "Use a string in quotes"),
    ],
)
def test_a_wrong_address_is_refused_with_its_key(written, message):
    with pytest.raises(ConfigError, match=r"node a\.public_address: ") as raised:
        config_with({"a": written})
    assert message in str(raised.value)


def test_two_nodes_cannot_share_an_address():
    with pytest.raises(ConfigError, match=r"node b\.public_address: node a already has x:1"):
        config_with({"a": "x:1", "b": "X:1"})


def test_a_map_without_addresses_is_unchanged():
    plain = first_map({"a": None, "b": None})
    assert plain.public_address("a") is None
    assert plain.without_member("b").settings == plain.settings == tuple(plain_settings(plain).items())
    assert "public_addresses" not in map_as_dict(plain)


def test_differences_from_the_file_are_reported():
    config = config_with({"a": "x:1", "b": None, "c": "z:1"})
    made = first_map({**ADDRESSES, "c": None})
    assert config.differences(made) == [
        "public_address of a is a.example.com:443, and not x:1",
        "public_address of c is not set, and not z:1",
    ]
    assert config.other_addresses(made) == [
        "b has the public address [2001:db8::2]:443, which its [[node]] table does not name"
    ]


def test_the_longest_addresses_of_all_members_fit_within_the_bounds_of_every_release():
    addresses = {f"{number:032}": f"{number:060}.{'y' * 59}.com:443" for number in range(MEMBERS_MAX)}
    assert set(map(len, addresses.values())) == {PUBLIC_ADDRESS_CHARS_MAX}
    full = first_map(addresses).with_settings({"audit.client_addresses": "omit"}).with_revoked({"alice": 1})
    assert (SETTINGS_MAX, TEXT_MAX) == (64, 512), "the released commits read no more"
    assert through_the_log(full).public_addresses == addresses
    assert map_from_dict(json.loads(json.dumps(map_as_dict(full)))) == full


def test_a_removed_member_takes_its_address_with_it():
    before = first_map(ADDRESSES)
    after = before.without_member("b")
    assert (after.version, after.public_addresses) == (2, {"a": ADDRESSES["a"]})
    assert difference(before, after) == "map 2: b is removed, b has no public_address"


def test_a_map_that_omits_addresses_keeps_those_of_its_members():
    """That is what the command line of an earlier release sends."""
    before = first_map(ADDRESSES)
    shown = map_as_dict(before.without_member("b"))
    assert keeping_unspecified(map_from_dict(shown | {"public_addresses": {}}), before).public_addresses == {}
    del shown["public_addresses"]
    assert keeping_unspecified(map_from_dict(shown), before) == before.without_member("b")


@pytest.mark.parametrize(
    "wrong", [None, [], "a=x:1", {"a": None}, {"a": 1}, {"a": ""}, {"a": "x:1 b=y:1"}, {"": "x:1"}]
)
def test_json_with_wrong_addresses_is_not_a_map(wrong):
    assert map_from_dict(map_as_dict(first_map(ADDRESSES)) | {"public_addresses": wrong}) is None


@pytest.mark.parametrize("pieces", [{"00": 7}, {"00": "a"}, {"00": "b=x:1 a=y:1"}, {"05": "a=x:1"}])
def test_wrong_pieces_are_not_a_map(pieces):
    settings = {f"public_addresses.{number}": text for number, text in pieces.items()}
    assert through_the_log(first_map({"a": None}).with_settings(settings)) is None
