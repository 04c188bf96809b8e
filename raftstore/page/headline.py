"""Turns the verdict of `raftstore status` into the top of the page: one short sentence, its color, and the advice."""

from collections.abc import Mapping
from typing import Literal, NamedTuple

from raftstore.config import ClusterConfig
from raftstore.manage.status.causes import Cause, Condition
from raftstore.manage.status.verdict import (
    RULE_OUT_SLOWNESS,
    STILL_STARTING,
    about_working_vpn,
    problems,
    unseen_majority,
    verdict,
)
from raftstore.manage.views import WAITS_LONGER, Views, answers

DOWN = {Cause.NO_MAJORITY, Cause.NOT_BOOTSTRAPPED}
MAY_BE_DOWN = {
    Cause.NO_NODE_ANSWERS,
    Cause.TWO_CLUSTERS,
    Cause.TWO_HOLDERS,
    Cause.VIRTUAL_IP_UNANNOUNCED,
    Cause.NO_GATEWAY_FIT,
    Cause.HOLDER_FAILS_PROBE,
    Cause.CONNTRACK_FULL,
    Cause.CLIENTS_UNANSWERED,
}

# The messages' hints at options of the commands, and what the page says instead.
_WITHOUT_OPTIONS = {
    WAITS_LONGER: "",
    RULE_OUT_SLOWNESS: "check the network too",
    ", and use --network for networks": "",
    "choose a free one with --address": "type a free one",
}
# How advice begins that would repeat the headline of a VPN, and how it begins instead.
_WITHOUT_HEADLINE = {
    "No node has a majority, so the VPN is down and the cluster": "No node has a majority, so the cluster",
    "The VPN may be down, because no gateway": "No gateway",
}

_RECOVER = "rebuild the cluster from a surviving node. `raftstore recover --help` explains how."
# An installed package has no manual. So where the verdict names one of these headings, the page shows the steps.
LAST_RESORTS = {
    '"Two machines are down"': (
        "First make sure that the missing machines are powered off, and keep them off. From here, a machine that is "
        "only cut off looks the same, and it may still be serving.",
        "If they will come back, run a plain WireGuard server on the surviving gateway. Save the output of `raftstore "
        "wireguard export --local` as /etc/wireguard/wg0.conf with mode 600, run `raftstore uninstall`, give the "
        "machine the address that the clients dial, and start wg-quick@wg0. Undo this before the others return.",
        f"If they are lost for good, {_RECOVER}",
    ),
    '"The majority is lost"': (
        f"If the data of most nodes is lost for good, {_RECOVER}",
        "If only a backup is left, restore it. `raftstore snapshot restore --help` explains how.",
    ),
    "STATE_DIVERGENCE": (
        "A node that differs from the majority stops by itself, and logs STATE_DIVERGENCE. Keep its data directory and "
        "its log for analysis, and check its hardware. Then start it with an empty directory.",
    ),
}
_ABOUT_THE_MANUAL = (" in the manual", "It applies only once ")


class Summary(NamedTuple):
    """The top of the page. The headline and the advice lack their final period."""

    headline: str
    advice: str  # empty if there is nothing to add
    severity: Literal["healthy", "warning", "outage"]
    last_resort: tuple[str, ...]  # what to do if the advice cannot be followed


def summary(views: Views, config: ClusterConfig) -> Summary:
    """For a WireGuard cluster the headline is about the VPN. For others it is the verdict's first sentence."""
    worst = verdict(views, config)
    sentence, last_resort = _without_manual(without_options(worst.sentence))
    causes = {problem.cause for problem in problems(views, config)}
    if config.wireguard is None:
        headline, _, advice = sentence.partition(". ")
    else:
        headline = "The VPN is starting" if sentence == STILL_STARTING else _about_vpn(views, causes)
        advice = _replaced(sentence.removeprefix(f"{headline}. "), _WITHOUT_HEADLINE) if causes else ""
    if not causes:
        return Summary(headline, advice, "healthy", last_resort)
    cuts_off_clients = sentence != STILL_STARTING and causes & {*MAY_BE_DOWN, Cause.SESSIONS_WAIT}
    is_outage = cuts_off_clients or worst.condition is not Condition.DEGRADED
    return Summary(headline, advice, "outage" if is_outage else "warning", last_resort)


def without_options(text: str) -> str:
    """Return a message of the commands without its hints at their options, which the page's reader cannot pass."""
    return _replaced(text, _WITHOUT_OPTIONS)


def _replaced(text: str, replacements: Mapping[str, str]) -> str:
    for old, new in replacements.items():
        text = text.replace(old, new)
    return text


def _without_manual(advice: str) -> tuple[str, tuple[str, ...]]:
    for heading, steps in LAST_RESORTS.items():
        if heading in advice:
            kept = (each for each in advice.split(". ") if not any(words in each for words in _ABOUT_THE_MANUAL))
            return ". ".join(kept), steps
    return advice, ()


def _about_vpn(views: Views, causes: set[Cause]) -> str:
    """Return the headline's statement about the VPN. Only answers to clients show that the VPN is up."""
    if causes & DOWN and not unseen_majority(views):
        return "The VPN is down"
    if causes & (DOWN | MAY_BE_DOWN):
        return "The VPN may be down"
    if Cause.SESSIONS_WAIT in causes:
        return "Clients are waiting for a gateway"
    if working := about_working_vpn(views):
        return working
    if causes:
        return "The VPN needs attention"
    if any(status["traffic"]["is_answering"] for status in answers(views).values() if "traffic" in status):
        return "The VPN is up"
    return "The gateways report no problem"
