"""Parses nftables rules from the JSON output of `nft`."""

import json
from collections.abc import Iterator
from functools import partial
from ipaddress import ip_network
from typing import Any

from raftstore.system.firewall.model import (
    Answer,
    Chain,
    FilterRule,
    Packet,
    RuleTable,
    RuleVerdict,
    Test,
    any_of,
    is_between,
    is_device,
    negated,
    unknown,
)

LIST_COMMAND = ("nft", "--json", "--terse", "list", "ruleset")

_VERSIONS = {"ip": (4,), "ip6": (6,), "inet": (4, 6)}
_VERDICTS = {
    "accept": RuleVerdict.ACCEPT,
    "queue": RuleVerdict.ACCEPT,  # A userspace program decides.
    "drop": RuleVerdict.DROP,
    "reject": RuleVerdict.DROP,
    "return": RuleVerdict.RETURN,
    "jump": RuleVerdict.JUMP,
    "goto": RuleVerdict.GOTO,
}
_WITHOUT_EFFECT = {"counter", "log", "comment"}
_IPTABLES = {"ip filter": "iptables", "ip6 filter": "ip6tables"}  # Native tables can have these names too.
_CHAINS_OF_IPTABLES = ("DOCKER", "ufw-", "ufw6-")  # how their names begin
_PROTOCOLS: dict[int | str, str] = {6: "tcp", 17: "udp"}  # `nft` prints numbers if there is no /etc/protocols.


def parse_tables(listed: str) -> list[RuleTable]:
    """Return the tables from the output of `LIST_COMMAND`."""
    tables: dict[tuple[str, str], RuleTable] = {}
    for entry in json.loads(listed)["nftables"]:
        [(kind, item)] = entry.items()
        family = item.get("family")
        if kind == "table" and family in _VERSIONS and "dormant" not in item.get("flags", ()):
            tables[family, item["name"]] = RuleTable("nft", f"{family} {item['name']}", _VERSIONS[family])
        if (table := tables.get((family, item.get("table")))) is None:
            continue
        if kind == "chain":
            table.chains[item["name"]] = Chain(item.get("hook", ""), _VERDICTS[item.get("policy", "accept")])
        elif kind == "rule":
            table.chains[item["chain"]].rules += _rules(item["expr"])
            table.has_dnat |= any(map(_is_dnat, item["expr"]))
        if _is_from_iptables(kind, item):
            table.shared_with = _IPTABLES.get(table.name, "")
    return list(tables.values())


def _is_from_iptables(kind: str, item: dict[str, Any]) -> bool:
    """Return whether this is a chain of Docker or ufw, or a rule with an extension that only iptables has."""
    if kind == "chain":
        return bool(item["name"].startswith(_CHAINS_OF_IPTABLES))
    return kind == "rule" and any(not isinstance(each, dict) or "xt" in each for each in item["expr"])


def _is_dnat(statement: object) -> bool:
    match statement:
        case {"dnat": _} | {"redirect": _} | {"xt": {"name": "DNAT" | "REDIRECT" | "NETMAP"}}:
            return True
    return False


def _rules(statements: list[Any]) -> Iterator[FilterRule]:
    """Yield what a rule does. A verdict map becomes one rule per element."""
    tests: list[Test] = []
    for statement in statements:
        kind, value = next(iter(statement.items())) if isinstance(statement, dict) else ("xt", statement)
        if kind in _VERDICTS:
            yield _rule(tests, statement)
        elif kind == "vmap" and isinstance(value["data"], dict):
            for element, verdict in value["data"]["set"]:
                if verdict.keys() <= _VERDICTS.keys():
                    key = value["key"]
                    yield _rule([*tests, partial(_has_header, key), partial(_equals, key, element)], verdict)
        elif kind == "vmap":  # a named map, whose elements are not listed
            yield FilterRule((*tests, unknown), RuleVerdict.ACCEPT)
        elif kind == "match" and value["op"] in ("==", "in", "!="):
            test = partial(_equals, value["left"], value["right"])
            tests += [partial(_has_header, value["left"]), negated(test) if value["op"] == "!=" else test]
        elif kind == "xt" and statement is statements[-1]:  # an iptables target, which may do anything
            yield FilterRule((*tests, unknown), RuleVerdict.ACCEPT)
        elif kind not in _WITHOUT_EFFECT:
            tests.append(unknown)


def _rule(tests: list[Test], statement: dict[str, Any]) -> FilterRule:
    [(kind, value)] = statement.items()
    return FilterRule(tuple(tests), _VERDICTS[kind], value["target"] if kind in ("jump", "goto") else "")


def _has_header(left: object, packet: Packet) -> Answer:
    """Return whether the packet has the header that contains field `left`. If not, neither `==` nor `!=` matches."""
    match left:
        case {"payload": {"protocol": "ip" | "ip6" as header}}:
            return packet.source.version in _VERSIONS[header]
        case {"payload": {"protocol": "tcp" | "udp" | "icmp" | "icmpv6" as header}}:
            return bool(header == packet.protocol)
    return True


def _equals(left: object, right: object, packet: Packet) -> Answer:
    """Return whether the packet's field `left` has the value `right`, or one of its values."""
    match left, right:
        case _, {"set": [*values]} | [*values]:
            return any_of(_equals(left, value, packet) for value in values)
        case _, str() if right.startswith("@"):  # a named set
            return None
        case {"meta": {"key": "iif" | "iifname"}}, str():
            return is_device(packet.incoming, right, "*")
        case {"meta": {"key": "oif" | "oifname"}}, str():
            return is_device(packet.outgoing, right, "*")
        case {"meta": {"key": "nfproto"}}, str():
            return right == f"ipv{packet.source.version}"
        case {"meta": {"key": "l4proto"}}, str() | int():
            return _PROTOCOLS.get(right, right) == packet.protocol
        case {"ct": {"key": "state"}}, "untracked":  # Another hook decides that.
            return None
        case {"ct": {"key": "status"}}, "dnat":
            return packet.is_dnat
        case {"ct": {"key": "state"}}, str():
            return right == packet.state
        case {"payload": {"protocol": str(header), "field": str(name)}}, _:
            return _field_equals(header, name, right, packet)
    return None


def _field_equals(header: str, name: str, value: object, packet: Packet) -> Answer:
    is_in = packet.is_from if name == "saddr" else packet.is_to
    match name, value:
        case "saddr" | "daddr", str() if header in ("ip", "ip6"):
            return is_in(ip_network(value))
        case "saddr" | "daddr", {"prefix": {"addr": address, "len": length}} if header in ("ip", "ip6"):
            return is_in(ip_network((address, length), strict=False))
        case "saddr" | "daddr", {"range": [str(first), str(last)]} if header in ("ip", "ip6"):
            return is_between(is_in, first, last)
        case "protocol" | "nexthdr", str() | int():
            return _PROTOCOLS.get(value, value) == packet.protocol
        case "dport", int() if packet.port is not None:
            return value == packet.port
        case "dport", {"range": [int(low), int(high)]} if packet.port is not None:
            return low <= packet.port <= high
    return None
