"""Runs the `raftstore run --announce` program. `raftstore/gateway/modes/floating.py` decides when."""

from __future__ import annotations

import os
import subprocess

from raftstore.system.programs import CommandError, start_program, wait_or_kill

REPETITION = "RAFTSTORE_ANNOUNCE_REPETITION"


async def run_announce_program(
    path: str, address: str, node_id: str, epoch: int, *, is_repetition: bool = False
) -> None:
    """Return once the program has moved the address here, or raise CommandError. Canceling kills the program.

    Its output goes to the node's log and never into the status, because it may contain cloud secrets.
    """
    environment = {**os.environ, REPETITION: "1" if is_repetition else "0"}
    try:
        process = await start_program(path, address, node_id, str(epoch), stdin=subprocess.DEVNULL, env=environment)
    except OSError as problem:
        raise CommandError(f"{path} cannot be started: {problem.strerror}") from None
    if status := await wait_or_kill(process):
        raise CommandError(f"{path} failed with exit status {status}; see the node's log for its output")
