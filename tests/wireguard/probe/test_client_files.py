"""A client file is read as people save it, and a probe that it does not allow is refused before it starts."""

import io
import json
import random
from ipaddress import ip_interface, ip_network

import pytest
from click.testing import CliRunner

from raftstore.cli.main import main
from raftstore.config import Address
from raftstore.manage.wireguard import probing
from raftstore.wireguard.clients.client_file import configuration
from raftstore.wireguard.clients.keys import new_key, new_preshared_key, public_key
from raftstore.wireguard.server_files.of_client import ClientFile, read_client_file
from tests.support.editors import ENCODINGS, as_edited, with_comments

PRIVATE, GATEWAY, PRESHARED = new_key(), public_key(new_key()), new_preshared_key()
FILE = configuration(
    PRIVATE,
    ["10.8.0.2/32"],
    server_key=GATEWAY,
    endpoint="localhost:51820",
    networks=["10.0.0.0/8", "::/0"],
    preshared_key=PRESHARED,
    dns=["10.8.0.1", "example.org"],
)


def without(name):
    return "".join(line for line in FILE.splitlines(keepends=True) if not line.startswith(name))


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_the_file_means_the_same_after_any_editor_saves_it(encoding):
    rng = random.Random(encoding)
    assert read_client_file(io.BytesIO(as_edited(with_comments(FILE, rng), encoding, rng))) == ClientFile(
        source="standard input",
        private_key=PRIVATE,
        addresses=(ip_interface("10.8.0.2/32"),),
        gateway_key=GATEWAY,
        preshared_key=PRESHARED,
        endpoint=Address("localhost", 51820),
        allowed_ips=(ip_network("10.0.0.0/8"), ip_network("::/0")),
    )


@pytest.fixture
def refusal(monkeypatch):
    """A function that runs a probe, checks that it exits with status 2, and returns its output."""
    monkeypatch.setattr(probing, "_connect", lambda _endpoint: pytest.fail("the probe has begun"))

    def run(text, *arguments):
        done = CliRunner().invoke(main, ["wireguard", "probe", *arguments], input=text, catch_exceptions=False)
        assert done.exit_code == 2
        assert PRIVATE[:20] not in done.output
        assert PRESHARED[:20] not in done.output
        return done

    return run


MISTAKES = {
    "has no PrivateKey": without("PrivateKey"),
    "line 2: PrivateKey is still the placeholder": FILE.replace(PRIVATE, "YOUR-PRIVATE-KEY"),
    "line 2: PrivateKey: the key has 43 characters": FILE.replace(PRIVATE, PRIVATE[:-1]),
    "has no PublicKey": without("PublicKey"),
    "not a valid Curve25519 key": FILE.replace(GATEWAY, "A" * 43 + "="),
    "has no Endpoint": without("Endpoint"),
    "has 0 peers": FILE.partition("[Peer]")[0],
    "has 2 peers": f"{FILE}[Peer]\nPublicKey = {public_key(new_key())}\n",
    "loads its preshared key": FILE.replace("DNS", f"PostUp = wg set %i peer {GATEWAY} preshared-key /psk\nDNS"),
    "neither [Interface] nor [Peer]": "",
}


@pytest.mark.parametrize("problem", MISTAKES)
def test_a_mistake_in_the_file_is_named(refusal, problem):
    done = refusal(MISTAKES[problem], "-", "-o", "json")
    assert problem in done.stderr
    assert problem in json.loads(done.stdout)["problem"]


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        (["--ping", "192.0.2.1"], "not in AllowedIPs"),
        (["--ping", "fd00::1"], "no IPv6 address"),
        (["--tunnel-address", "10.8.0.2"], "the client's own address"),
        (["--ping", "10.0.0.0/24"], "Write one like"),
        (["--ping", ""], "--ping is empty"),
        (["--ping", ",".join(f"10.0.0.{number}" for number in range(1, 66))], "at most 64"),
        (["--endpoint", "gw1:port"], "must be a number"),
        (["--endpoint", ""], "--endpoint is empty"),
    ],
)
def test_a_mistake_in_an_option_is_named(refusal, options, problem):
    assert problem in refusal(FILE, "-", *options).stderr


def test_a_missing_file_is_not_mistaken_for_a_failed_gateway(refusal, tmp_path):
    assert "missing.conf: the file cannot be read" in refusal("", str(tmp_path / "missing.conf")).stderr


@pytest.mark.parametrize("line", ["ExcludedApplications = com.example.bank, org.example", "IncludedApplications = a.b"])
def test_the_keys_of_the_android_app_are_ignored(line):
    from_the_app = FILE.replace("[Interface]\n", f"[Interface]\n{line}\n")
    assert read_client_file(io.BytesIO(from_the_app.encode())) == read_client_file(io.BytesIO(FILE.encode()))


@pytest.mark.parametrize("section", ["[Interface]", "[Peer]"])
def test_an_unknown_key_is_named(refusal, section):
    text = FILE.replace(f"{section}\n", f"{section}\nBlockUntunneled = true\n")
    assert f"unknown key in {section}: BlockUntunneled." in refusal(text, "-").output
