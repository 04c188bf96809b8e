"""Hosts and addresses as people type and paste them."""

import re

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftstore.config import Address
from raftstore.config.pasted_addresses import ADDRESS_CHARS_MAX, read_address, read_host
from tests.support.constants import draw_constants_from

draw_constants_from("raftstore/config/pasted_addresses.py")


@pytest.mark.parametrize(
    ("text", "host"),
    [
        ("[::1]", "::1"),
        ("2001:DB8:0::1", "2001:db8::1"),
        ("fe80::1%eth0", "fe80::1%eth0"),
        (" 10.0.0.1\r\n", "10.0.0.1"),
        ("\N{ZERO WIDTH SPACE}10.0.0.1\N{NO-BREAK SPACE}", "10.0.0.1"),
        ('"VPN-1.Example.org."', "vpn-1.example.org."),
        ("127.1", "127.0.0.1"),
        ("1.example", "1.example"),
    ],
)
def test_a_host_is_parsed(text, host):
    assert read_host(text) == host


@pytest.mark.parametrize(
    ("read", "text", "problem"),
    [
        (read_host, "10.0.0.256", "four numbers from 0 to 255"),
        (read_host, "010.0.0.1", "without leading zeros"),
        (read_host, "10.0.1", "four numbers"),
        (read_host, "vpn..example", "1 to 63 characters between its dots"),
        (read_host, "a" * 64, "1 to 63 characters between its dots"),
        (read_host, 'fe80::1%a"b', "a network device name"),
        (read_host, "fe80::1%" + "e" * 70, "a network device name"),
        (read_address, "[fe80::1%e...]:1", "a network device name"),
        (read_host, "10.0.0.1/24", "more than a host. Write 10.0.0.1."),
        (read_host, "root@vpn-1", "more than a host. Write vpn-1."),
        (read_host, "https://[::1]:7500/v1/status", "it is a URL. Write ::1."),
        (read_host, "[::1]:7400", "it has a port. Write ::1,"),
        (read_host, "", "missing"),
        (read_address, "https://127.0.0.15:25100/", "it is a URL. Write 127.0.0.15:25100, if"),
        (read_address, "tcp:10.0.0.4:7500", "Write 10.0.0.4:7500, if"),
        (read_address, "https://vpn-4/", "the port is missing"),
        (read_address, "[::1]", "the port is missing"),
        (read_address, "10.0.0.256:7400", "four numbers from 0 to 255"),
        (read_address, "a" * (ADDRESS_CHARS_MAX + 1), "no address has more than"),
        (Address.parse, "https://10.0.0.4:7400", "it is a URL"),
        (Address.parse, "vpn-4:00000199999", "from 1 to 65535"),
    ],
)
def test_a_refusal_names_the_cause(read, text, problem):
    with pytest.raises(ValueError, match=re.escape(problem)):
        read(text)


def test_what_a_cluster_has_stored_is_still_read():
    """Otherwise one such member would keep every node from reading cluster.conf."""
    assert Address.parse("10.0.0.256:7400") == Address("10.0.0.256", 7400)


@settings(derandomize=True, max_examples=100, deadline=None)
@given(st.ip_addresses(), st.integers(1, 65_535), st.sampled_from(["{}", " {} ", '"{}"', "{}\r\n"]))
def test_printed_addresses_parse_back(ip, port, around):
    address = Address(str(ip), port)
    assert read_address(around.format(address)) == address
    assert read_host(around.format(ip)) == address.host
