"""Splits the verdict of `raftstore status` into the page's headline, which is one short sentence, and its advice."""

from __future__ import annotations

from typing import NamedTuple

from raftstore.config import ClusterConfig
from raftstore.manage.causes import Cause
from raftstore.manage.verdict import STILL_STARTING, about_working_vpn, problems, verdict
from raftstore.manage.views import Views, answers

DOWN = {Cause.NO_MAJORITY, Cause.NOT_BOOTSTRAPPED}
MAY_BE_DOWN = {
    Cause.NO_NODE_ANSWERS,
    Cause.TWO_CLUSTERS,
    Cause.TWO_HOLDERS,
    Cause.VIRTUAL_IP_UNANNOUNCED,
    Cause.NO_GATEWAY_FIT,
    Cause.HOLDER_FAILS_PROBE,
    Cause.CLIENTS_UNANSWERED,
}


class Summary(NamedTuple):
    """The top of the page. Both parts lack their final period."""

    headline: str
    advice: str  # empty if there is nothing to add


def summary(views: Views, config: ClusterConfig) -> Summary:
    """For a WireGuard cluster the headline is about the VPN. For others it is the verdict's first sentence."""
    sentence = verdict(views, config).sentence
    if config.wireguard is None:
        headline, _, advice = sentence.partition(". ")
        return Summary(headline, advice)
    causes = {problem.cause for problem in problems(views, config)}
    headline = "The VPN is starting" if sentence == STILL_STARTING else _about_vpn(views, causes)
    return Summary(headline, sentence.removeprefix(f"{headline}. ") if causes else "")


def _about_vpn(views: Views, causes: set[Cause]) -> str:
    """Only answers to clients show that the VPN is up."""
    if causes & DOWN:
        return "The VPN is down"
    if causes & MAY_BE_DOWN:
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
