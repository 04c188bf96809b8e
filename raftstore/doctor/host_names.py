"""Resolves the host names in cluster.conf, and checks that they point to the right machines."""

from collections.abc import Iterator, Sequence
from functools import partial

from raftstore.config import Address, ClusterConfig, NodeConfig
from raftstore.config.nodes import BIND_KEYS
from raftstore.doctor.jobs import run_within
from raftstore.doctor.report import Check, Verdict
from raftstore.system.lookups import NAME_SERVER_WAIT_S, NO_ANSWER
from raftstore.transport import own_address
from raftstore.transport.sockets import Resolved, in_words, look_up

NAME = "address"


class ResolvedNames:
    """The IP addresses of all nodes, as this machine resolves them within `timeout_s` seconds."""

    def __init__(self, config: ClusterConfig, timeout_s: float = NAME_SERVER_WAIT_S) -> None:
        named = [one for node in config.nodes for one in (node.peer, node.bind, node.api.address, node.api_bind)]
        addresses = list(dict.fromkeys(address for address in named if address is not None))
        self._found: dict[Address, list[Resolved]] = {}
        self._problems: dict[Address, str] = {}
        answers = run_within(timeout_s, [partial(look_up, address) for address in addresses])
        for address, answer in zip(addresses, answers, strict=True):
            try:
                self._found[address] = answer.result(timeout=0)
            except TimeoutError:
                self._problems[address] = NO_ANSWER
            except OSError as problem:
                self._problems[address] = in_words(problem)

    def resolved(self, address: Address) -> list[Resolved]:
        """Return the IP addresses of an address of cluster.conf. The list is empty if its name does not resolve."""
        return self._found.get(address, [])

    def local(self, address: Address) -> list[Resolved]:
        """Return those of them that this machine has."""
        return [one for one in self.resolved(address) if own_address.is_local(one)]

    def why_unresolved(self, address: Address) -> str | None:
        """Return why the name does not resolve, or None if it does."""
        return self._problems.get(address)


def listens_at(config: ClusterConfig, node: NodeConfig) -> dict[str, Address]:
    """Return the TCP addresses on which a node listens, by their keys in cluster.conf."""
    peer = {} if config.is_sticky else {"peer" if node.bind == node.peer else "bind": node.bind}
    api = node.api_listens_at
    return peer if api is None else {**peer, "api" if node.api_bind is None else "api_bind": api}


def reached_at(config: ClusterConfig, node: NodeConfig) -> dict[str, Address]:
    """Return the TCP addresses at which other machines reach a node, by their keys in cluster.conf."""
    peer = {} if config.is_sticky else {"peer": node.peer}
    api = node.api.address
    if api is None or own_address.is_meant_for_loopback(api) or own_address.is_wildcard(api):
        return peer
    return {**peer, "api": api}


def check_names(
    config: ClusterConfig, own: Sequence[NodeConfig], names: ResolvedNames, *, needs_others: bool = True
) -> Iterator[Check]:
    """Check that the local nodes' addresses are on this machine, and that the others' names resolve elsewhere."""
    for node in config.nodes:
        is_own = node in own
        for key, address in (listens_at if is_own else reached_at)(config, node).items():
            what = f"{key} of {node.id}, {address},"
            if (why := names.why_unresolved(address)) is not None:
                remedy = f"Add {address.host} to DNS or /etc/hosts, or start the name server."
                verdict = Verdict.PROBLEM if is_own or needs_others else Verdict.WARNING
                yield Check(NAME, verdict, f"{what} does not resolve: {why}", remedy)
            elif own_address.resolves_to_loopback(address, names.resolved(address)):
                yield _loopback(config, what, address, names)
            elif is_own and not names.local(address) and (other := _other_node_here(config, own, names)):
                hosts = own_address.hosts_in_words(names.resolved(address))
                detail = f"{what} needs {hosts}, but this machine has the address of {other}"
                yield Check(NAME, Verdict.PROBLEM, detail, f"Run {other} here, from its own bundle, or correct {key}.")
            elif is_own:
                yield _own(what, key, address, names)


def _other_node_here(config: ClusterConfig, own: Sequence[NodeConfig], names: ResolvedNames) -> str | None:
    """Return the node whose address this machine has instead of one of `own`, if there is such a node.

    Every machine has loopback, which proves nothing.
    """
    here = []
    for node in config.nodes:
        is_loopback = node.peer.is_loopback() or own_address.resolves_to_loopback(node.peer, names.resolved(node.peer))
        if not is_loopback and names.local(node.peer):
            here.append(node)
    return here[0].id if here and not any(node in own for node in here) else None


def _loopback(config: ClusterConfig, what: str, address: Address, names: ResolvedNames) -> Check:
    """Report a name that resolves to a loopback address.

    A cluster on a single machine still works. It is recognized by all nodes having the same host.
    """
    is_one_machine = len({node.peer.host for node in config.nodes}) == 1
    hosts = own_address.hosts_in_words(names.resolved(address))
    detail = f"{what} resolves to the loopback address {hosts}, which other machines cannot reach"
    remedy = f"In /etc/hosts, give {address.host} its network address, or remove the name."
    return Check(NAME, Verdict.WARNING if is_one_machine else Verdict.PROBLEM, detail, remedy)


def _own(what: str, key: str, address: Address, names: ResolvedNames) -> Check:
    if names.local(address):
        return Check(NAME, Verdict.OK, f"{what} is on this machine")
    hosts = own_address.hosts_in_words(names.resolved(address))
    remedy = f"Add the address, or correct {key}."
    if not address.is_loopback():
        bind_key = BIND_KEYS.get(key, key)
        remedy += f' Behind NAT, set {bind_key} = "{address.on_all_addresses()}" in its [[node]] table'
        remedy += "." if key == bind_key else f", and leave {key} as it is."
    return Check(NAME, Verdict.PROBLEM, f"{what} needs {hosts}, which this machine does not have", remedy)
