"""Adds, lists, moves and removes WireGuard clients. Start reading at `clients.py`.

`server_files.py` moves the peers of a plain server in or out, and `old_server.py` takes its settings over.
`changing.py` changes a client, and `probing.py` tests a gateway as one of its clients.
`key_rotation.py` replaces the key of the gateways, and `client_settings.py` changes what all clients' files share.
`single_lan.py` derives the settings for `raftstore init --lan`.
"""
