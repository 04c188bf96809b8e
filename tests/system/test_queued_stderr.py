"""The log of `raftstore run` blocks no thread, and does not keep the process from exiting."""

import asyncio
import contextlib
import json
import os
import re
import subprocess
import sys

import pytest

from raftstore.testing.processes import LocalProcesses
from raftstore.testing.waiting import wait_until

pytestmark = pytest.mark.real_clock

PROCESS = """
import logging, sys, threading
import click
from raftstore.service.logs import configure_logging

configure_logging("vpn-1", "info", "json")

def flood():
    for number in range(int(sys.argv[1])):
        logging.getLogger("another.library").info("record %d", number)

thread = threading.Thread(target=flood)
thread.start()
thread.join()
print("logged", flush=True)
sys.stdin.read()
if sys.argv[2:]:
    click.echo(sys.argv[2], err=True)
sys.exit(75)
"""
WAIT_S = 60


def start(*arguments):
    command = [sys.executable, "-c", PROCESS, *arguments]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def test_a_process_exits_with_its_status_even_if_its_log_is_never_read():
    with start("2000", "the last words") as process:
        try:
            process.stdin.close()
            assert process.wait(WAIT_S) == 75
        finally:
            process.kill()


def test_each_record_is_written_or_counted():
    with start("12000") as process:
        assert process.stdout.readline() == "logged\n"
        written = dropped = 0
        while written + dropped < 12_000:
            message = json.loads(process.stderr.readline())["message"]
            if report := re.match(r"(\d+) log records were dropped", message):
                dropped += int(report[1])
            else:
                written += 1
        assert dropped > 0 and written + dropped == 12_000


def test_the_reason_for_the_exit_is_the_last_line():
    with start("100", "the last words") as process:
        lines = process.communicate(timeout=WAIT_S)[1].splitlines()
    assert (len(lines), lines[-1]) == (101, "the last words")


def test_sigterm_stops_a_node_whose_stderr_is_full():
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    with contextlib.suppress(BlockingIOError):
        while True:
            os.write(writer, b".")
    os.set_blocking(writer, True)
    with contextlib.closing(LocalProcesses(1)) as cluster, open(reader, "rb"), open(writer, "wb"):
        words = ["run", "--config", str(cluster.config.source), "--node", "vpn-1"]
        with subprocess.Popen([*cluster.program(), *words], stderr=writer) as node:
            try:
                wait_until(lambda: asyncio.run(cluster.status("vpn-1")), within_s=WAIT_S)
                node.terminate()
                assert node.wait(WAIT_S) == 0
            finally:
                node.kill()
