"""Finds out what the holder of a certificate may do through a node's API."""

import ssl

from tests.released.api import Api

NODE = "vpn-1"
ALL, NOTHING = {"read", "steer", "operate"}, set()


def api_for(cluster, holder):
    """Return the API of the node on its TCP port, as the holder of this certificate reaches it."""
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.load_verify_locations(cluster.directory / "ca.pem")
    tls.load_cert_chain(cluster.directory / f"{holder}.pem", cluster.directory / f"{holder}.key")
    return Api(NODE, ("127.0.0.1", cluster.base_port + 1), tls)


def rights(cluster, holder):
    """Return what the holder may do. The requests have an unknown field, so one that is allowed returns 400."""
    api = api_for(cluster, holder)
    answers = {
        "read": api.decided("GET", "/v1/sessions?zzz=1"),
        "steer": api.decided("POST", "/v1/sessions/alice/create", {"zzz": 1}),
        "operate": api.decided("POST", "/v1/leader/transfer", {"zzz": 1}),
    }
    return {right for right, answer in answers.items() if answer.status == 400}
