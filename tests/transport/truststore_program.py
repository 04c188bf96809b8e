"""A program that injects truststore, and prints whom raftstore then trusts, as JSON.

Its arguments are the moment of the injection, and the directories of the cluster's CA and of a foreign one. The foreign
CA is in SSL_CERT_FILE, which stands for the machine's store. The injection affects a whole process, hence this program.
"""

import asyncio
import json
import socket
import ssl
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import truststore

MOMENT, OURS, FOREIGN = sys.argv[1], Path(sys.argv[2]), Path(sys.argv[3])

if MOMENT == "before_import":
    truststore.inject_into_ssl()

import uvloop  # noqa: E402
from aiohttp import web  # noqa: E402

from raftstore import local_cluster  # noqa: E402
from raftstore.client import Client, NoAnswer, Unreachable  # noqa: E402
from raftstore.transport.tls import TlsFiles, client_context, server_context  # noqa: E402


def files_of(issuer):
    """Every side trusts the cluster's CA, so only the check of a foreign certificate can fail."""
    return TlsFiles(OURS / "ca.pem", issuer / "vpn-1.pem", issuer / "vpn-1.key")


def connects_with_sockets(server, client):
    def greet(context, plain, server_side):
        with suppress(OSError), context.wrap_socket(plain, server_side=server_side) as secured:
            secured.sendall(b"!")
            return secured.recv(1) == b"!"
        return False

    with ThreadPoolExecutor(2) as threads:
        return all(list(threads.map(greet, (server, client), socket.socketpair(), (True, False))))


async def connects_with_http(server, client):
    async def status(_request):
        return web.json_response({"node": "vpn-1"})

    runner = web.ServerRunner(web.Server(status))
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=server).start()
    try:
        async with Client(f"https://127.0.0.1:{runner.addresses[0][1]}", client) as node:
            return (await node.status())["node"] == "vpn-1"
    except NoAnswer, Unreachable:
        return False
    finally:
        await runner.cleanup()


async def owner_in_a_cluster():
    async with local_cluster(3) as nodes:
        await nodes["vpn-1"].create("alice")
        return (await nodes["vpn-2"].get("alice")).owner


def own_context_trusts_the_machine():
    own = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    own.check_hostname = False
    own.load_cert_chain(OURS / "vpn-1.pem", OURS / "vpn-1.key")
    return connects_with_sockets(server_context(files_of(FOREIGN)), own)


def main():
    if MOMENT == "after_import":
        truststore.inject_into_ssl()
    issuers = {"ours": (OURS, OURS), "foreign server": (FOREIGN, OURS), "foreign client": (OURS, FOREIGN)}
    pairs = {
        name: (server_context(files_of(server)), client_context(files_of(client)))
        for name, (server, client) in issuers.items()
    }
    if MOMENT == "after_contexts":
        truststore.inject_into_ssl()
    found = {
        "sockets": [name for name, pair in pairs.items() if connects_with_sockets(*pair)],
        "asyncio": [name for name, pair in pairs.items() if asyncio.run(connects_with_http(*pair))],
        "uvloop": [name for name, pair in pairs.items() if uvloop.run(connects_with_http(*pair))],
        "owner": asyncio.run(owner_in_a_cluster()),
        "own context trusts the machine": own_context_trusts_the_machine(),
    }
    print(json.dumps(found))


if __name__ == "__main__":
    main()
