"""The text format in which gateways exchange their probe results."""

import random
from dataclasses import replace
from ipaddress import ip_address

from raftstore.wireguard.probe.notice import FORWARDING, Notice, ProbeCheck, Result, read_notice

PLACE = ip_address("10.0.0.1")
BOTH = (PLACE, ip_address("fd00::1"))
RESULTS = {"0a1b2c": {ProbeCheck.HANDSHAKE: Result.PASSES, ProbeCheck.FORWARDING_4: Result.REGRESSES}}
NOTICE = Notice(PLACE, BOTH, BOTH, True, RESULTS, {"0a1b2c": FORWARDING}, frozenset({ProbeCheck.RETURN_PATH}), True)
OF_EARLIER_RELEASE = "10.0.0.1;10.0.0.1 fd00::1;10.0.0.1 fd00::1;holder;0a1b2c+??!???"


def test_a_notice_is_read_as_it_was_written():
    for notice in (NOTICE, Notice(PLACE)):
        assert read_notice(notice.encode()) == notice
        assert read_notice(notice.encode() + ";a later field") == notice
    assert read_notice(NOTICE.encode().replace("!???", "!???+-")) == NOTICE
    assert read_notice("") is None


def test_a_stored_notice_without_the_last_fields_is_read():
    assert NOTICE.encode().startswith(OF_EARLIER_RELEASE + ";")
    earlier = replace(NOTICE, controlled={}, faults=frozenset(), has_other_fault=False)
    assert read_notice(OF_EARLIER_RELEASE) == earlier


def test_no_damaged_notice_raises():
    rng = random.Random(1)
    text = NOTICE.encode()
    found = []
    for _ in range(500):
        place = rng.randrange(len(text))
        found.append(read_notice(text[:place] + rng.choice(" ;:%.+-?!~x\0ü") + text[place + rng.randrange(3) :]))
    assert {type(notice) for notice in found} == {Notice, type(None)}
