"""Runs the program that `raftstore run --announce` names. `raftstore/gateway/modes/floating.py` decides when."""

from __future__ import annotations

import os
import subprocess

from raftstore.system.programs import CommandError, start_program, wait_or_kill

REPETITION = "RAFTSTORE_ANNOUNCE_REPETITION"


async def run_announce_program(
    path: str, address: str, node_id: str, epoch: int, *, is_repetition: bool = False
) -> None:
    """Return when the program has moved the address here, or raise CommandError. To cancel this kills the program.

    What it prints goes where the node's log goes, and never into the status, because it may hold a cloud's secrets.
    """
    environment = {**os.environ, REPETITION: "1" if is_repetition else "0"}
    try:
        process = await start_program(path, address, node_id, str(epoch), stdin=subprocess.DEVNULL, env=environment)
    except OSError as problem:
        raise CommandError(f"{path} cannot be started: {problem.strerror}") from None
    if status := await wait_or_kill(process):
        raise CommandError(f"{path} failed with exit status {status}; see the node's log for its output")
