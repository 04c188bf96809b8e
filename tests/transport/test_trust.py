"""A context that is built from ca.pem trusts only that file, whatever the program has done to the ssl module."""

import json
import os
import ssl
import subprocess
import sys
from pathlib import Path

import pytest

from raftstore.errors import TransportError
from raftstore.transport.tls import client_context, server_context
from tests.support.links import Pki

PROGRAM = Path(__file__).with_name("truststore_program.py")


@pytest.fixture
def foreign(tmp_path):
    return Pki(tmp_path / "foreign")


@pytest.mark.parametrize("moment", ["before_import", "after_import", "after_contexts"])
def test_truststore_adds_no_ca_to_those_of_the_cluster(pki, foreign, moment):
    pki.node("vpn-1")
    environment = {**os.environ, "SSL_CERT_FILE": str(foreign.node("vpn-1").ca)}
    command = [sys.executable, PROGRAM, moment, pki.directory, foreign.directory]
    result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    assert json.loads(result.stdout) == {
        "sockets": ["ours"],
        "asyncio": ["ours"],
        "uvloop": ["ours"],
        "owner": "vpn-1",
        "own context trusts the machine": True,
    }


@pytest.mark.parametrize("build", [server_context, client_context])
@pytest.mark.parametrize("method", ["load_verify_locations", "wrap_bio"])
def test_a_context_that_trusts_another_ca_is_refused(pki, foreign, monkeypatch, build, method):
    load = ssl.SSLContext.load_verify_locations
    original = getattr(ssl.SSLContext, method)

    def with_foreign_ca(context, *arguments, **options):
        load(context, foreign.directory / "ca.pem")
        return original(context, *arguments, **options)

    monkeypatch.setattr(ssl.SSLContext, method, with_foreign_ca)
    with pytest.raises(TransportError, match=r"ca\.pem: TLS in this process also trusts CAs that are not in this file"):
        build(pki.node("vpn-1"))


@pytest.mark.slow
@pytest.mark.parametrize("library", ["gevent", "eventlet"])
@pytest.mark.parametrize("moment", ["before", "after"])
def test_blocking_sockets_work_in_a_program_with_green_threads(pki, library, moment):
    files = pki.node("vpn-1")
    command = [sys.executable, PROGRAM.with_name("green_program.py"), library, moment, files.ca, files.cert, files.key]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.stdout == "hello\n", result.stderr


def test_a_ca_that_the_file_repeats_is_accepted(pki):
    files = pki.node("vpn-1")
    files.ca.write_bytes(pki.ca.cert_pem * 2)
    assert len(server_context(files).get_ca_certs()) == 1
