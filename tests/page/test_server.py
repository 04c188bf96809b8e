"""The page's answers to requests that its own script would never send: those of proxies, typing errors and scanners."""

import logging
import socket
from urllib.request import urlopen

import pytest

from tests.page.rig import TOKEN, post


def exchange(address, request):
    """Send these bytes, and return all that comes back."""
    with socket.create_connection(("127.0.0.1", int(address.split(":")[2].split("/")[0]))) as connection:
        connection.sendall(request)
        with connection.makefile("rb") as answer:
            return answer.read().decode(errors="replace")


def get(path, host="localhost"):
    return f"GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n".encode("latin-1")


def change(body, *headers):
    start = (f"POST /{TOKEN}/change HTTP/1.1", "Host: localhost", "Origin: http://localhost", "Connection: close")
    lines = (*start, "Content-Type: application/json", *(headers or [f"Content-Length: {len(body)}"]))
    return "\r\n".join((*lines, "", "")).encode() + body


def test_behind_a_proxy_a_refusal_names_the_proxy_and_ssh(managed):
    with_its_name = exchange(managed, get(f"/{TOKEN}/", "vpn.example.org"))
    status, without_it, _ = post(managed, {"action": "add", "name": "alice"}, Origin="https://vpn.example.org")
    assert (with_its_name.split()[1], status) == ("404", 403)
    for refusal in (with_its_name, without_it):
        assert "proxy" in refusal and "ssh -L" in refusal and "incomplete" not in refusal


def test_a_foreign_name_does_not_learn_whether_the_token_is_right(address):
    right, wrong = (exchange(address, get(f"/{token}/", "evil.example")) for token in (TOKEN, "guess"))
    assert right.partition("\r\n\r\n")[2] == wrong.partition("\r\n\r\n")[2]


def test_the_last_slash_is_added(address):
    with urlopen(address.removesuffix("/")) as answer:
        assert (answer.url, answer.status) == (address, 200)


def test_a_path_that_does_not_exist_names_the_command(address):
    assert "raftstore page" in exchange(address, get(f"/{TOKEN}/index.html"))


BAD_REQUESTS = {
    **{f"the host {host!r}": get(f"/{TOKEN}/", host) for host in ("a:b:c", "[", "localhost:99999", "\xff", "a b", "")},
    "no host": f"GET /{TOKEN}/ HTTP/1.0\r\n\r\n".encode(),
    "bytes in the token": get("/\xff\xfe/"),
    "escaped bytes in the token": get("/%ff%00/"),
    "bytes in an id": get(f"/{TOKEN}/session?id=\xff%ff%00"),
    "bytes in a search": get(f"/{TOKEN}/state?find=\xff%ed%a0%80&skip=%c2%b2"),
    "an asterisk": b"OPTIONS * HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n",
    "a whole URL": get("http://[/"),
    "a URL with a bad port": get("http://localhost:x/"),
    "a tunnel": b"CONNECT a:b HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n",
    "TLS": b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03\r\n\r\n",
    "a long line": get("/" + "x" * 10_000),
    "a bad chunk": change(b"zz\r\n", "Transfer-Encoding: chunked"),
    "bad gzip": change(b"plain", "Content-Encoding: gzip", "Content-Length: 5"),
    "half a character in a name": change(rb'{"action": "add", "name": "\ud800"}'),
    "half a character in a label": change(rb'{"action": "add", "name": "alice", "label": "\ud800"}'),
    "half a character in a date": change(rb'{"action": "add", "name": "alice", "expires": "\ud800"}'),
    "a huge number": change(b'{"action": ' + b"9" * 5_000 + b"}"),
}


def tracebacks(caplog):
    return [record.getMessage() for record in caplog.records if record.exc_info and record.levelno >= logging.WARNING]


@pytest.mark.parametrize("kind", BAD_REQUESTS)
def test_no_request_causes_a_traceback(kind, managed, caplog):
    answer = exchange(managed, BAD_REQUESTS[kind])
    urlopen(managed).close()  # By now the server has finished with the first connection.
    assert not answer or int(answer.split()[1]) < 500
    assert tracebacks(caplog) == []


def test_a_browser_that_leaves_amid_a_change_causes_no_traceback(managed, caplog):
    with socket.create_connection(("127.0.0.1", int(managed.split(":")[2].split("/")[0]))) as connection:
        connection.sendall(change(b"{", "Content-Length: 50", "Expect: 100-continue"))
        assert b"100" in connection.recv(100)
    for _ in range(2):  # The server notices the end during the first.
        urlopen(managed).close()
    assert tracebacks(caplog) == []
