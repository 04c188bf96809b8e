"""The files that people copy, such as the systemd unit and the recipes. `raftstore example` prints them."""

from pathlib import Path

UNIT = "raftstore@.service"

# The Python examples, and what each is for. A checkout has them in examples/, and the build hook puts them into the
# wheel, in a folder of that name beside this file.
PROGRAMS = {
    "first_steps.py": "A login and a reconnect, on three nodes in one process.",
    "tcp_server.py": "A small, complete server that embeds a node.",
    "web_worker.py": "A server for uvicorn, whose processes are workers of a node.",
    "recipes/accounting.py": "Records each start and stop of a session exactly once.",
    "recipes/counter_login.py": "A login that has only a counter to prove that it is fresh.",
    "recipes/devices.py": "Limits the number of a user's devices.",
    "recipes/large_state.py": "Keeps a session's state in a database.",
    "recipes/final_count.py": "Books the bytes of each session when it ends.",
    "recipes/quota.py": "Takes an account's quota in advance from a database.",
    "recipes/rebalance.py": "Moves sessions back to the nodes that their ids prefer.",
    "recipes/resume.py": "Resumes a client's session, or else logs the client in.",
    "recipes/rotate_key.py": "Replaces the sealing key, and logs nobody out.",
    "recipes/shards.py": "Spreads sessions over several clusters.",
    "recipes/slot_addresses.py": "Computes a device's inner address from its slot.",
    "recipes/test_lost_lease.py": "Tests what your server does when it loses a session.",
    "recipes/test_my_server.py": "Tests your server through a partition, a crash and a restart.",
}

# The name of each file, and what it is for. All but the programs are in this folder.
FILES = {
    UNIT: "The systemd unit for a node.",
    "cluster.conf.example": "Every key of cluster.conf, with its default and its meaning.",
    "alerts.yml": "Alert rules for Prometheus.",
    "announce-route": "A program for --announce, which moves the virtual IP on a Linux router.",
    "announce-aws": "The same for AWS, with its check: a secondary address or an Elastic IP, and routes.",
    "announce-hetzner": "The same for a Floating IP in Hetzner Cloud, with its check.",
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
    "openvpn/check-password": "Runs your password check without blocking OpenVPN.",
    **PROGRAMS,
}


def path(name: str) -> Path:
    """Return where one of `FILES` is installed. Any other name raises `KeyError`."""
    if name not in FILES:
        raise KeyError(name)
    folder = Path(__file__).parent
    if name not in PROGRAMS:
        return folder / name
    in_wheel = folder / "examples"
    return (in_wheel if in_wheel.is_dir() else folder.parents[1] / "examples") / name


def text(name: str) -> str:
    """Return the content of one of `FILES`."""
    return path(name).read_text(encoding="utf-8")
