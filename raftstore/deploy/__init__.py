"""The files that operators copy to their machines, such as the systemd unit. `raftstore example` prints them."""

from __future__ import annotations

from pathlib import Path

UNIT = "raftstore@.service"

# The name of each file in this folder, and what it is for.
FILES = {
    UNIT: "The systemd unit for a node.",
    "cluster.conf.example": "Every key of cluster.conf, with its default and its meaning.",
    "alerts.yml": "Alert rules for Prometheus.",
    "announce-route": "A program for --announce, which moves the virtual IP on a Linux router.",
    "announce-aws": "The same for AWS, with its check: a secondary address or an Elastic IP, and routes.",
    "announce-hetzner": "The same for a Floating IP in Hetzner Cloud, with its check.",
    "metadata.nft": "Keeps clients away from a cloud's metadata service, for gateways without NAT.",
    "conntrackd.conf": "Lets connections through NAT survive a failover.",
    "conntrackd-override.conf": "The settings that conntrackd.service needs for that.",
    "kubernetes/embedded.yaml": "Runs three servers that embed their nodes on Kubernetes.",
    "kubernetes/workers.yaml": "The same for workers, each pod with a node beside them.",
    "kubernetes/bootstrap.yaml": "The Job that bootstraps either, once.",
    "kubernetes/operator.yaml": "A pod for commands that need the operator's key, such as backups.",
    "kubernetes/restore.yaml": "A pod that restores a backup.",
    "openvpn/hook": "A program for --hook, which blocks OpenVPN clients.",
    "openvpn/client-connect": "For OpenVPN's option of that name.",
    "openvpn/client-disconnect": "For OpenVPN's option of that name.",
}


def path(name: str) -> Path:
    """Return where one of `FILES` is installed. Any other name raises `KeyError`."""
    if name not in FILES:
        raise KeyError(name)
    return Path(__file__).parent / name


def text(name: str) -> str:
    """Return the content of one of `FILES`."""
    return path(name).read_text(encoding="utf-8")
