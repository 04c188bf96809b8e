"""Connects two blocking sockets with the cluster's contexts, in a program that gevent or eventlet has patched.

python green_program.py LIBRARY before|after CA CERT KEY
"""

import importlib
import sys

library, moment, *paths = sys.argv[1:]
if moment == "after":
    importlib.import_module("raftstore.transport.tls")
if library == "gevent":
    importlib.import_module("gevent.monkey").patch_all()
else:
    importlib.import_module("eventlet").monkey_patch()


def main():
    import socket
    import threading
    from pathlib import Path

    from raftstore.transport.tls import TlsFiles, client_context, server_context

    files = TlsFiles(*map(Path, paths))

    def serve(listener):
        with server_context(files).wrap_socket(listener.accept()[0], server_side=True) as connection:
            connection.sendall(b"hello")

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=serve, args=[listener]).start()
        with client_context(files).wrap_socket(socket.create_connection(listener.getsockname())) as connection:
            print(connection.recv(5).decode())


main()
