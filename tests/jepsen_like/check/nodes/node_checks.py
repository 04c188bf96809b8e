"""Runs `check --node` on the example VPN or relay, or on a faulty copy of it."""

import itertools
import shlex
import subprocess
import sys
from pathlib import Path

from examples.session_vpn.keys import write_keys
from jepsen_like.check.nodes.schedule import STEP_TRIES, plan
from jepsen_like.check.schedule import FIRST_CLIENTS
from raftstore.testing.child import python_environment

PYTHON = shlex.quote(sys.executable)
WRONG_NODES = shlex.quote(str(Path(__file__).with_name("wrong_nodes.py")))
ARGUMENTS = "node {config} {node} nodes.keys"
NODE = f"{PYTHON} -m examples.session_vpn {ARGUMENTS}"
WITH_WORKERS = shlex.quote(str(Path(__file__).parents[4] / "examples" / "session_vpn" / "with-workers"))
NODE_WITH_WORKERS = f"env PYTHON={PYTHON} {WITH_WORKERS} {{config}} {{node}} nodes.keys {{directory}}"
PROBE = f"{PYTHON} -m examples.session_vpn probe {{client}}.user"
RELAY = f"{PYTHON} -m examples.relay.server {{config}} {{node}}"
RELAY_PROBE = f"{PYTHON} -m examples.relay.probe {{client}}"
RELAYS = shlex.quote(str(Path(__file__).with_name("relays.py")))
CLIENTS_MAX = FIRST_CLIENTS + STEP_TRIES * len(plan(0, 0))  # Each fault adds a client.


def seed_that_begins_with(kind):
    return str(next(seed for seed in itertools.count() if plan(seed, 0)[0][0] == kind))


def relay(name):
    return f"{PYTHON} {RELAYS} {name} {{config}} {{node}}"


def wrong(name):
    return f"{PYTHON} {WRONG_NODES} {name} {ARGUMENTS}"


def with_wrong_workers(name, directory):
    """Return the command of `with-workers`, with a `python` that runs the faulty copy in place of the example."""
    python = directory / "python"
    python.write_text(
        f'#!/bin/sh\n[ "$2" = examples.session_vpn ] && shift 2 && set -- {WRONG_NODES} {name} "$@"\n'
        f'exec {PYTHON} "$@"\n'
    )
    python.chmod(0o755)
    return NODE_WITH_WORKERS.replace(f"PYTHON={PYTHON}", f"PYTHON={shlex.quote(str(python))}")


def check(directory, *more, node=NODE, probe=PROBE):
    """Return the exit status and the output of one round of faults."""
    write_keys(directory, [f"client-{number}" for number in range(1, CLIENTS_MAX + 1)])
    words = ["check", "--node", node, "--probe", probe, "--time-limit", "1", *more]
    done = subprocess.run(
        [sys.executable, "-m", "jepsen_like", *words],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
        cwd=directory,
        env=python_environment(),
    )
    assert "Traceback" not in done.stdout, done.stdout
    return done.returncode, done.stdout
