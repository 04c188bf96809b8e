"""Each kind of input value has one parser, so all commands and procedures accept and refuse the same forms."""

import asyncio
import time

import click
import pytest

from raftstore import manage
from raftstore.cli.main import COMMANDS
from raftstore.config import ClusterConfig
from raftstore.errors import InvalidArgument
from raftstore.transport.certs import read_revoked
from raftstore.wireguard.clients.entry import CLIENTS, ClientEntry, clients_in
from raftstore.wireguard.clients.expiry import expiry_of
from raftstore.wireguard.clients.file_settings import FILE_SETTINGS
from raftstore.wireguard.clients.keys import new_key, public_key
from tests.support.fake_cluster import cli
from tests.support.fake_node import first_map

SERVER_KEY = new_key()
GATEWAYS = ("--wireguard", "--address", "198.51.100.10", "--clients", "10.8.0.0/24")
TYPOS = (
    "203.0.113.256",
    "010.0.0.1",
    "10.0.1",
    "0.0.0.0",
    "203.0.113.l",
    "l0.0.0.1",
    "255.255.255.255",
    "a..example",
    "vpn.example.51820",
)


@pytest.fixture
def gateways(cluster):
    keys = '[wireguard]\naddress = "198.51.100.10"\nclients = ["10.0.0.8/29"]\n'
    cluster.path.write_text(cluster.path.read_text() + keys)
    (cluster.path.parent / "server.key").write_text(SERVER_KEY + "\n")
    cluster.maps.append(first_map()._replace(level=3))
    return cluster


def table(gateways):
    return dict(gateways.nodes["vpn-1"].shared_table.entries)


def store(gateways, entries):
    node = gateways.nodes["vpn-1"]
    gateways.on_loop(node.change_table(node.shared_table.version, entries))


def done(gateways, *words):
    result = gateways.run("wireguard", *words)
    assert result.exit_code == 0, result.output
    return result


def peer_file(directory, endpoint):
    file = directory / "wg0.conf"
    peer = f"[Peer]\nPublicKey = {public_key(new_key())}\nAllowedIPs = 10.0.0.13/32\nEndpoint = {endpoint}\n"
    file.write_text(f"[Interface]\nListenPort = 51820\n{peer}")
    return str(file)


# ---- endpoints


@pytest.mark.parametrize("host", TYPOS)
def test_no_command_accepts_a_mistyped_endpoint(gateways, tmp_path, host):
    typo = f"{host}:51820"
    done(gateways, "add", "north")
    before = table(gateways)
    for refused in (
        gateways.run("wireguard", "add", "south", "--endpoint", typo),
        gateways.run("wireguard", "set", "north", "--endpoint", typo),
        gateways.run("wireguard", "client-settings", "--endpoint", typo),
        gateways.run("member", "update", "vpn-2", "--public-address", typo),
        cli("init", str(tmp_path / "new"), *GATEWAYS, "--network", "10.0.0.0/24", "--endpoint", typo),
    ):
        assert refused.exit_code == 2 and f"{typo!r} cannot be used, because" in refused.stderr
    assert table(gateways) == before
    imported = gateways.run("wireguard", "import", peer_file(tmp_path, typo))
    assert "Endpoint" in imported.output
    assert [entry.endpoint for entry in clients_in(table(gateways)).values()] == [None, None]


@pytest.mark.parametrize(
    ("typed", "usual"),
    [
        (' "Site.Example.org:443"\r\n', "site.example.org:443"),
        ("[2001:DB8:0::1]:0443", "[2001:db8::1]:443"),
        ("gw.1:443", "gw.1:443"),
    ],
)
def test_all_commands_accept_the_same_spellings_of_an_endpoint(gateways, typed, usual):
    done(gateways, "add", "north", "--endpoint", typed)
    assert clients_in(table(gateways))["north"].endpoint == usual
    assert gateways.json("wireguard", "client-settings", "--endpoint", typed)["endpoint"] == usual


def test_a_stored_typo_blocks_no_command_and_can_be_corrected(gateways):
    entry = ClientEntry(public_key(new_key()), ("10.0.0.9",), public_key(SERVER_KEY), endpoint="203.0.113.256:51820")
    settings = b'{"endpoint": "none:51820", "dns": ["none"]}'
    store(gateways, {CLIENTS + "north": entry.pack(), FILE_SETTINGS: settings})
    for words in ("show north", "set north --keepalive 9", "disable north", "enable north", "export", "add south"):
        done(gateways, *words.split())
    done(gateways, "set", "north", "--endpoint", "203.0.113.25:51820")
    assert clients_in(table(gateways))["north"].endpoint == "203.0.113.25:51820"


def test_a_cluster_conf_that_a_release_wrote_stays_readable(tmp_path):
    node = {"id": "a", "peer": "127.0.0.1:7400", "public_address": "203.0.113.l:443"}
    keys = {"address": "198.51.100.10", "clients": ["10.8.0.0/24"], "endpoint": "none", "dns": ["none"]}
    config = ClusterConfig.from_dict({"cluster": "vpn", "node": [node], "wireguard": keys}, base_dir=tmp_path)
    assert (str(config.node("a").public_address), config.wireguard.endpoint) == ("203.0.113.l:443", "none:51820")


@pytest.mark.parametrize("option", ["--dns", "--endpoint"])
@pytest.mark.parametrize("word", ["none", "None", "null", "off"])
def test_a_word_meaning_none_is_not_stored_as_a_name(gateways, tmp_path, option, word):
    refused = gateways.run("wireguard", "client-settings", option, word)
    assert refused.exit_code == 2 and 'Give ""' in refused.stderr and table(gateways) == {}
    refused = cli("init", str(tmp_path / "new"), *GATEWAYS, option, word)
    assert refused.exit_code == 2 and "would be treated as a name" in refused.stderr


# ---- networks and lists


@pytest.mark.parametrize(
    "typed",
    [
        "172.16.1.0/24 172.16.2.0/24",
        "172.16.1.1/24,172.16.2.9/255.255.255.0,",
        "172.16.1.0 / 24,\N{NO-BREAK SPACE}172.16.2.0/24\r\n",
    ],
)
def test_all_commands_accept_the_same_lists_of_networks(gateways, tmp_path, typed):
    usual = ("172.16.1.0/24", "172.16.2.0/24")
    done(gateways, "add", "north", "--network", typed)
    assert clients_in(table(gateways))["north"].networks == usual
    done(gateways, "set", "north", "--network", "")
    asyncio.run(manage.set_wireguard_client(manage.Cluster(gateways.path), "north", networks=typed))
    assert clients_in(table(gateways))["north"].networks == usual
    assert tuple(gateways.json("wireguard", "client-settings", "--network", typed)["networks"]) == usual
    assert cli("init", str(tmp_path / "new"), *GATEWAYS, "--network", typed).exit_code == 0
    assert ClusterConfig.load(tmp_path / "new" / "cluster.conf").wireguard.networks == usual


def test_a_single_name_is_not_revoked_letter_by_letter(tmp_path):
    assert cli("init", str(tmp_path / "new"), "--nodes", "1").exit_code == 0
    cluster = manage.Cluster(tmp_path / "new" / "cluster.conf")
    asyncio.run(manage.revoke_certificates(cluster, "alice", file_only=True))
    assert list(read_revoked(cluster.config.ca_path)) == ["alice"]


# ---- empty values


def every_parameter(command, words):
    for name, inner in getattr(command, "commands", {}).items():
        yield from every_parameter(inner, (*words, name))
    arguments_before = []
    for each in command.params:
        if isinstance(each, click.Argument):
            yield (*words, *arguments_before), each
            arguments_before.append("x")
        elif not each.is_flag:
            yield (*words, each.opts[0]), each


MAY_BE_EMPTY = {
    "wireguard add --label",
    *(f"wireguard set --{name}" for name in ("label", "address", "network", "endpoint", "keepalive", "expires")),
    *(f"wireguard client-settings --{name}" for name in ("endpoint", "dns", "network", "mtu")),
}


def test_every_option_and_argument_refuses_an_empty_value_unless_that_has_a_meaning():
    """The --help at the end keeps a command from running if it accepts the value."""
    accepted = set()
    for command in COMMANDS:
        for words, parameter in every_parameter(command.load(), (command.name,)):
            result = cli(*words, *[""] * max(parameter.nargs, 1), "--help")
            if result.exit_code != 2 or "is empty" not in result.stderr:
                accepted.add(" ".join(words))
    assert accepted == MAY_BE_EMPTY


@pytest.mark.parametrize("option", ["--expires", "--preshared-key-file", "--public-key", "--endpoint", "--network"])
@pytest.mark.parametrize("empty", ["", " "])
def test_an_unset_variable_adds_no_client(gateways, option, empty):
    refused = gateways.run("wireguard", "add", "guest", option, empty)
    assert refused.exit_code == 2 and f"{option} is empty" in refused.stderr and table(gateways) == {}


def test_a_script_gets_the_refusal_as_json(gateways):
    refused = gateways.run("wireguard", "add", "guest", "--expires=", "-o", "json")
    assert '"outcome": "invalid", "field": "expires"' in refused.stdout


@pytest.mark.parametrize(
    "given",
    [
        {"public_key": ""},
        {"endpoint": ""},
        {"expires_at": ""},
        {"keepalive": ""},
        {"addresses": ""},
        {"networks": [","]},
    ],
    ids=str,
)
async def test_a_procedure_refuses_an_empty_argument(gateways, given):
    with pytest.raises(InvalidArgument, match="is empty") as refusal:
        await manage.add_wireguard_client(manage.Cluster(gateways.path), "guest", **given)
    assert refusal.value.field in given and table(gateways) == {}


async def test_other_procedures_refuse_one_too(gateways):
    cluster = manage.Cluster(gateways.path)
    with pytest.raises(InvalidArgument, match="is empty"):
        await manage.set_wireguard_client(cluster, "guest", public_key="", label="x")
    with pytest.raises(InvalidArgument, match="is empty"):
        await manage.add_member(cluster, "vpn-4", "127.0.0.4:7400", public_address="")


@pytest.mark.parametrize("procedure", [manage.revoke_certificates, manage.share_revocations, manage.forget_revocations])
async def test_an_empty_name_means_neither_none_nor_all(gateways, procedure):
    with pytest.raises(InvalidArgument, match="names: is empty"):
        await procedure(manage.Cluster(gateways.path), "")


@pytest.mark.parametrize("field", ["cert_path", "key_path"])
def test_an_empty_path_does_not_select_the_operator_certificate(tmp_path, field):
    with pytest.raises(InvalidArgument, match=f"{field}: is empty"):
        manage.Cluster(tmp_path / "cluster.conf", **{field: ""})


def test_an_empty_value_clears_a_setting(gateways):
    done(gateways, "add", "north", "--keepalive", "25", "--expires", "1d", "--label", "x")
    done(gateways, "set", "north", "--keepalive", "", "--expires", "", "--label", "")
    entry = clients_in(table(gateways))["north"]
    assert (entry.keepalive, entry.label, expiry_of(table(gateways), "north")) == (None, None, None)
    done(gateways, "client-settings", "--mtu", "1380")
    assert gateways.json("wireguard", "client-settings", "--mtu", "")["mtu"] == 0


# ---- times


@pytest.mark.parametrize(("typed", "days"), [("P30D", 30), ("PT48H", 2), ("in P1W", 7)])
def test_an_iso_duration_is_relative_to_now(gateways, typed, days):
    before = time.time()
    done(gateways, "add", "guest", "--expires", typed)
    assert before - 1 <= expiry_of(table(gateways), "guest").at_s - days * 86_400 <= time.time() + 1


@pytest.mark.parametrize("typed", ["1y", "P1M", "P1Y2M3D"])
def test_a_refusal_quotes_the_duration_as_it_was_typed(gateways, typed):
    assert f"no fixed length. In {typed!r}" in gateways.run("wireguard", "add", "guest", "--expires", typed).stderr
