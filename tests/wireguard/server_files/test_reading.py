"""WireGuard server files are read as `wg` reads them, and no message shows a secret."""

import io
import json
import os
import random
import re
import subprocess
import sys

import pytest

from raftstore.errors import ConfigError
from raftstore.wireguard.clients.entry import check_name
from raftstore.wireguard.server_files import reading
from raftstore.wireguard.server_files.of_client import read_client_file
from raftstore.wireguard.server_files.reading import read_server_file
from tests.support.editors import ENCODINGS, as_edited
from tests.wireguard.server_files.scenes import FOLDER, INTERFACE, PRIVATE, SAMPLES, SECRET, key, peer, read, result_of

ASCII_LOCALE = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0", "PYTHONIOENCODING": ""}

each_sample = pytest.mark.parametrize("sample", SAMPLES, ids=lambda path: path.stem)


def as_in_results(found):
    return {
        "name": found.label,
        "public_key": found.public_key,
        "preshared_key": found.preshared_key,
        "allowed_ips": [str(network) for network in found.allowed_ips],
        "endpoint": found.endpoint,
        "keepalive": found.keepalive,
    }


def values_of(server):
    return server.private_key, server.addresses, server.port, server.mtu, server.endpoint, server.peers


def notes_of(server):
    return "\n".join(map(str, server.notes))


def shows_a_piece_of(secret, text):
    return any(secret[start : start + 14] in text for start in range(len(secret) - 14))


@each_sample
def test_a_sample_gives_its_result(sample):
    right = result_of(sample)
    server = read_server_file(sample)
    interface = right["interface"]
    assert [server.private_key, server.port, server.mtu] == [interface[k] for k in ("private_key", "port", "mtu")]
    assert list(map(str, server.addresses)) == [a if "/" in a else f"{a}/24" for a in interface["addresses"]]
    assert [as_in_results(each) for each in server.peers if not each.is_disabled] == right["peers"]
    assert [as_in_results(each) for each in server.peers if each.is_disabled] == right["disabled_peers"]
    assert server.endpoint == right.get("public_host")
    assert len({check_name(each.name) for each in server.peers}) == len(server.peers)


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_it_does_not_matter_how_a_file_was_saved(encoding):
    rng = random.Random(encoding)
    for sample in SAMPLES:
        clean = values_of(read_server_file(sample))
        for _ in range(4):
            saved = as_edited(sample.read_text(encoding="utf-8-sig"), encoding, rng)
            assert values_of(read(saved)) == clean, saved


@pytest.mark.parametrize(
    ("comment", "encoding"),
    [
        ("# J\xf6rg", "cp1252"),
        ("### Client J\xf6rg", "cp1252"),
        ("# \u0418\u0432\u0430\u043d", "cp1251"),
        ("# Name\xa0= oak", "cp1252"),
        ("# raftstore client oak \u201cOld oak\u201d", "cp1252"),
        ("# raftstore\xa0expires 2027-03-31T18:00:00Z.", "cp1252"),
    ],
)
def test_a_name_or_a_date_in_another_encoding_is_refused(comment, encoding):
    text = f"[Interface]\n[Peer]\n{comment}\nPublicKey = {key(2)}\n"
    with pytest.raises(ConfigError, match=r"line 2: a comment on this peer is not UTF-8.* Save the file as UTF-8"):
        read(text.encode(encoding))


@pytest.mark.parametrize("comments", ["# Der Schl\xfcssel ist neu.", "# f\xfcr Anna\n# Name = oak"])
def test_another_comment_on_a_peer_may_be_in_another_encoding(comments):
    text = f"# B\xfcro\n[Interface]\n[Peer]\n{comments}\nPublicKey = {key(2)}  # ge\xe4ndert\n"
    assert read(text.encode("cp1252")).peers == read(text).peers


@pytest.mark.parametrize(
    "text",
    [
        "[Interface]\nPostUp = wg set %i private-key /home/j\xf6rg/key",
        "[WireGuard]\nPrivateKeyFile=/home/j\xf6rg/key",
        '{"clients":\n{"1": {"name": "J\xf6rg"}}}',
    ],
)
def test_a_value_in_another_encoding_is_refused(text):
    with pytest.raises(ConfigError, match=r"line 2: this text is not UTF-8\. Save the file as UTF-8"):
        read(text.encode("cp1252"))


def test_our_own_comment_survives_typographic_quotes():
    [found] = read(INTERFACE + peer(2, "# raftstore client oak \u201cOld oak\u201d")).peers
    assert (found.name, found.label) == ("oak", "Old oak")


@pytest.mark.parametrize("start", ["# raftstore expires", "# Raftstore expires", "#  raftstore  Expires"])
def test_an_expiry_date_is_read_however_its_comment_was_typed(start):
    [found] = read(INTERFACE + peer(2, f"{start} 2031-03-31T18:00:00Z")).peers
    assert found.expires_at == 1_932_746_400


def test_a_file_of_amneziawg_is_named():
    with pytest.raises(ConfigError, match="AmneziaWG"):
        read(INTERFACE + "Jc = 4\n" + peer(2))


def test_case_spaces_and_comments_are_ignored_as_in_wg():
    [found] = read(
        f"[interface] # ours\nlistenport=51820 # usual\n[ P EER ]\nPUBLIC KEY={key(2)[:9]} {key(2)[9:]} # a phone\n"
        f"allowedips = 192.0.2. 2 / 32,2001:DB8::2\nAllowedIPs =\nPresharedKey = {'A' * 43}=\n"
        "PersistentKeepalive = 25\nPersistentKeepalive = OFF\nEndpoint = 2001:db8::9:4500\n"
    ).peers
    assert as_in_results(found) == {
        "name": None,
        "public_key": key(2),
        "preshared_key": None,
        "allowed_ips": ["192.0.2.2/32", "2001:db8::2/128"],
        "endpoint": "[2001:db8::9]:4500",
        "keepalive": None,
    }


def test_each_duplicate_gets_a_warning():
    notes = read_server_file(FOLDER / "duplicates.conf").notes
    expected = {4: "last value wins", 12: "loses it", 23: "has the same key", 31: "whole network", 33: "own key"}
    assert [note.line for note in notes] == list(expected)
    assert all(expected[note.line] in note.text for note in notes)


def test_an_address_that_was_taken_away_does_not_come_back():
    thief = f"[Peer]\nPublicKey = {key(3)}\nAllowedIPs = 192.0.2.2\n"
    first, second = read(INTERFACE + peer(2) + thief + peer(3)).peers
    assert (first.allowed_ips, list(map(str, second.allowed_ips))) == ([], ["192.0.2.3/32"])


@pytest.mark.parametrize(
    ("above", "inside", "label"),
    [
        ("### Client oak", "", "oak"),
        ("# oak", "", "oak"),
        ("# Client 1", "", "Client 1"),
        ("# 10: oak > wgclient_oak.conf", "", "oak"),
        ('# "old oak" Client Peer', "", "old oak"),
        ("# oak / oak@example.org / Updated: 2026-01-01 / Created: 2026-01-01", "", "oak"),
        ("# oak /  / Updated: 2026-01-01 / Created: 2026-01-01", "", "oak"),
        ("# Client: old  oak (7)\n", "", "old  oak"),
        ("# Laptops", "# oak #2", "oak #2"),
        ("# Laptops\n", "", None),
        ("# Name:\n# Email: oak@example.org", "", None),
        ("### end elm ###", "", None),
        (f"# elm\n#[Peer]\n#PublicKey = {key(9)}", "", None),
        ("", f"# {SECRET}", None),
        ("", f"# Name = oak {SECRET[:-1]}", None),
        (f"# PrivateKey = {SECRET}", "# oak", "oak"),
    ],
)
def test_the_label_comes_from_the_comments(above, inside, label):
    server = read(f"{INTERFACE}{peer(2)}\n{above}\n{peer(3, inside)}{peer(4)}")
    assert [each.label for each in server.peers] == [None, label, None]


def test_names_are_valid_and_do_not_depend_on_other_peers():
    labels = ["Küche (alt)", "a b", "a-b", "a-b", "电话", "x " * 3 + "y-" * 40]
    peers = [peer(number, f"# Name = {label}") for number, label in enumerate(labels, 2)]
    names = [check_name(each.name) for each in read(INTERFACE + "".join(peers)).peers]
    assert re.fullmatch(r"Kuche-alt a-b-\w{8} a-b a-b-\w{8} peer-\w{8} x-x-x-y[y-]+", " ".join(names))
    assert [each.name for each in read(INTERFACE + peer(99) + "".join(peers)).peers][1:] == names


def test_a_disabled_peer_harms_no_other():
    """To `wg` it is just comments, so it takes no address away, does not end a section, and cannot have an error."""

    def disabled(text):
        return "".join(f"#[disabled] {line}\n" for line in text.splitlines())

    same_address = f"[Peer]\nPublicKey = {key(3)}\nAllowedIPs = 192.0.2.2/32"
    broken = "[Peer]\nPublicKey = lost"
    server = read(INTERFACE + peer(2) + disabled(f"{same_address}\n{broken}\n{peer(2)}") + "PersistentKeepalive = 9")
    found = [(each.is_disabled, str(each.allowed_ips[0]), each.keepalive) for each in server.peers]
    assert found == [(False, "192.0.2.2/32", 9), (True, "192.0.2.2/32", None)]
    assert notes_of(server).count("this disabled peer is left out") == 2


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        ("AlowedIPs = 192.0.2.9", "Did you mean AllowedIPs?"),
        ("AllowedIPs = 192.0.2.9, -192.0.2.2/32", "is not an IP address"),
        ("AllowedIPs = 192.0.2.9[Peer]", "is not an IP address"),
        (f"Endpoint = example.org:1 PresharedKey = {SECRET}", "is not a host and port"),
        (f"PersistentKeepalive = 25 {SECRET[:-1]}", "is not a number"),
        (f"PresharedKey = {SECRET[1:]}", "has 43 characters"),
        (f"PrivateKey = {SECRET}", "belongs in [Interface]"),
        (f"AllowedIPs = 192.0.2.9PresharedKey = {SECRET}", "is not an IP address"),
        (f"PresharedKey {SECRET}", "unknown key in"),
        (SECRET[:-1], "expected a section header"),
        (f'PresharedKey = "{SECRET}"', "is in quotes"),
        ("\x1b[32m[Peer]\x1b[0m", "a terminal color code"),
        ("[Pear]", "Did you mean [Peer]?"),
        ("[Peer]", "has no PublicKey"),
        ("\0", "NUL byte"),
    ],
)
def test_an_error_names_file_and_line(tmp_path, line, problem):
    path = tmp_path / "wg0.conf"
    path.write_text(INTERFACE + peer(2) + line + "\n")
    with pytest.raises(ConfigError) as error:
        read_server_file(path)
    assert str(error.value).startswith(f"{path}: line 8: ")
    assert problem in str(error.value)
    assert not shows_a_piece_of(SECRET, str(error.value))


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        ("AllowedIPs = 192.0.2.300/32", '"192.0.2.300/32" is not an IP address'),
        ("AllowedIPs = 192.0.2.0/255.255.255.0", "is not an IP address"),
        ("AllowedIPs = 192.0.2.8 192.0.2.9", "with commas between them"),
        ("Endpoint = 203.0.113.256:51820", "is not a host and port"),
        ("Endpoint = example.org", "is not a host and port"),
        ("PersistentKeepalive = 65536", "is not a number"),
    ],
)
def test_an_invalid_part_of_a_peer_costs_only_that_part(line, problem):
    right = INTERFACE + peer(2, f"PresharedKey = {SECRET}")
    [found] = read(f"{right}{line}\n").peers
    [lost] = found.lost_parts
    assert [found] == read(right).peers and lost.line == 9 and problem in lost.text
    with pytest.raises(ConfigError, match="line 9: "):
        read_client_file(io.BytesIO(f"{right}{line}\n".encode()))


def test_an_extra_comma_is_harmless():
    server = read(f"{INTERFACE}{peer(2)}AllowedIPs = 192.0.2.9,\n")
    assert (len(server.peers[0].allowed_ips), server.peers[0].lost_parts) == (2, [])
    assert "line 8: AllowedIPs has an extra comma" in notes_of(server)


def test_the_drop_ins_of_a_netdev_are_read_in_order(tmp_path):
    def netdev_peer(number):
        return f"[WireGuardPeer]\nPublicKey={key(number)}\nAllowedIPs=192.0.2.{number}/32\n"

    path = tmp_path / "wg0.netdev"
    path.write_text(f"[WireGuard]\nListenPort=1\n{netdev_peer(2)}")
    folder = tmp_path / "wg0.netdev.d"
    folder.mkdir()
    (folder / "b.conf").write_text(f"[WireGuard]\nListenPort=2\n{netdev_peer(4)}Endpoint=nowhere")
    (folder / "a.conf").write_text(f"# oak\n{netdev_peer(3)}", encoding="utf-8-sig")
    for ignored in ("c.conf.old", ".d.conf"):
        (folder / ignored).write_text(netdev_peer(5))
    server = read_server_file(path)
    assert [(each.public_key, each.label) for each in server.peers] == [(key(2), None), (key(3), "oak"), (key(4), None)]
    assert server.port == 2 and "line 2 of wg0.netdev.d/b.conf: ListenPort is also set on line 2" in notes_of(server)
    assert str(server.peers[2].lost_parts[0]).startswith("line 6 of wg0.netdev.d/b.conf: Endpoint: ")

    (folder / "e.conf").write_text(f"PresharedKey={SECRET}\n")
    with pytest.raises(ConfigError, match=r"line 1 of wg0\.netdev\.d/e\.conf: "):
        read_server_file(path)
    (folder / "dangling.conf").symlink_to("nothing")
    with pytest.raises(ConfigError, match=r"dangling\.conf belongs to this device .* cannot be read"):
        read_server_file(path)


@each_sample
def test_no_damage_shows_a_secret_or_gives_a_traceback(sample):
    text = sample.read_text(encoding="utf-8")
    secrets = re.findall(r'(?i)(?:private|preshared)key"? ?[=:] ?"?(\S{43}=)', text)
    rng = random.Random(sample.name)
    places = [place for place, character in enumerate(text) if character in "\n=#"]
    for _ in range(150):
        place = rng.choice(places) if rng.random() < 0.5 else rng.randrange(len(text))
        damaged = text[:place] + rng.choice(["", " ", "\n", "#", "=", '"', "[", "\\"]) + text[place + 1 :]
        try:
            server = read(damaged)
            said = notes_of(server) + " ".join(f"{each.name} {each.label} {each.endpoint}" for each in server.peers)
            said += repr([each.lost_parts for each in server.peers])
        except ConfigError as error:
            said = str(error)
        assert not [secret for secret in secrets if shows_a_piece_of(secret, said)], damaged


@pytest.mark.parametrize(
    ("command", "nat", "replacement"),
    [
        ("iptables -A FORWARD -o %i -j ACCEPT; iptables -t nat -A POSTROUTING -o ens3 -j MASQUERADE", "ens3", "doctor"),
        ("iptables -t nat -A POSTROUTING -o eth+ -j MASQUERADE", True, "masquerade = true"),
        ("iptables -t nat -A POSTROUTING ! -o wg0 -j SNAT --to 198.51.100.1", True, "masquerade = true"),
        ("""nft add rule ip nat postrouting oifname "enp1s0" masquerade""", "enp1s0", "masquerade = true"),
        ("firewall-cmd --add-masquerade", True, "masquerade = true"),
        ("iptables -t nat -A POSTROUTING -o %i -j MASQUERADE", False, "each gateway's own firewall"),
        ("sysctl -w net.ipv4.ip_forward=1", False, "enable forwarding"),
        (f"wg set %i private-key <(echo {SECRET})", False, "server.key"),
        ("/usr/local/bin/up \x1b[2J", False, "ExecStartPost="),
    ],
)
def test_a_command_is_listed_with_what_replaces_it(command, nat, replacement):
    server = read(f"{INTERFACE}PostUp = {command}\n")
    assert (server.nat_device or server.has_nat) == nat
    said = notes_of(server)
    assert said.startswith("line 5: PostUp is not imported") and replacement in said
    assert said.isprintable() and not shows_a_piece_of(SECRET, said)


def test_a_peer_whose_preshared_key_is_elsewhere_has_a_problem():
    """Without that key it would be added, and never connect."""
    first, second = read(f"{INTERFACE}PostUp = wg set %i peer {key(3)} preshared-key /psk\n{peer(2)}{peer(3)}").peers
    assert first.problem is None and "line 5 loads its preshared key" in second.problem
    for line in ("PresharedKeyFile=/psk", "PresharedKey=@psk"):
        [found] = read(f"[WireGuardPeer]\nPublicKey={key(2)}\n{line}\n").peers
        assert "in another file" in found.problem


def test_networkd_has_rules_of_its_own():
    server = read(
        "[NetDev]\nKind=wireguard\n[WireGuard]\nPrivateKeyFile=/etc/systemd/network/wg0.key\nListenPort=auto\n"
        f"RouteTable=7\n[WireGuardPeer]\n; oak\nPublicKey={key(2)}\nAllowedIPs=192.0.2.9\nAllowedIPs=\n"
        "AllowedIPs=192.0.2.2 \\\n  192.0.2.3\n"
    )
    assert (server.private_key, server.key_file, server.port) == (None, "/etc/systemd/network/wg0.key", None)
    assert "line 6: RouteTable is not imported" in notes_of(server)
    [found] = server.peers
    assert (found.label, list(map(str, found.allowed_ips))) == ("oak", ["192.0.2.2/32", "192.0.2.3/32"])


@pytest.mark.parametrize(
    ("old", "new", "problem"),
    [
        ('"192.0.2.3"', "3", "line 22: address: "),
        ('"enabled": false', '"enabled": "no"', "line 28: enabled: "),
        ('"name": "maple",', '"name": "maple"', "line 11: invalid JSON"),
        ('{\n  "server"', '// backup\n{\n  "server"', 'line 1: .* nothing before "{"'),
        ('"maple"', "\u201cmaple\u201d", "line 10: invalid JSON: .* U.201C .left double quotation mark"),
        ('"name": "maple",', '"name": "maple",\n"name": "oak",', "line 11: name is also set on line 10"),
        ('"maple"', "[" * 20 + "]" * 20, "line 10: this JSON is nested more than 16 levels deep"),
        ('"maple"', "9" * 5_000, "a number with thousands of digits"),
        ('"clients"', '"peers"', 'lacks "server" or "clients"'),
    ],
)
def test_an_error_in_json_names_its_line_too(old, new, problem):
    with pytest.raises(ConfigError, match=problem):
        read((FOLDER / "wg-easy.wg0json").read_text().replace(old, new))


def test_quotes_and_backslashes_in_json_are_text():
    label = 'a": {\\"[ \\'
    text = (FOLDER / "wg-easy.wg0json").read_text().replace('"maple"', json.dumps(label))
    assert read(text).peers[0].label == label


def test_json_may_be_one_line():
    sample = FOLDER / "wg-easy.wg0json"
    assert values_of(read(json.dumps(json.loads(sample.read_text())))) == values_of(read_server_file(sample))


@pytest.mark.parametrize("own", ["", "ListenPort = 51820\nDNS = 192.0.2.1\n"])
def test_a_client_file_is_named_as_such(own):
    server = f"[Peer]\nPublicKey = {key(1)}\nEndpoint = vpn.example.org:51820\nAllowedIPs = 0.0.0.0/0\n"
    with pytest.raises(ConfigError, match="looks like a client file"):
        read(f"[Interface]\nPrivateKey = {PRIVATE}\nAddress = 192.0.2.2\n{own}{server}")


@pytest.mark.parametrize("text", ["", "# nothing\n", PRIVATE, '{"a": ' * 100_000], ids=len)
def test_other_files_are_refused(text):
    with pytest.raises(ConfigError, match="standard input: ") as error:
        read(text)
    assert not shows_a_piece_of(PRIVATE, str(error.value))


def test_a_file_has_a_bounded_size(monkeypatch):
    monkeypatch.setattr(reading, "SERVER_FILE_BYTES_MAX", len(INTERFACE))
    assert read(INTERFACE).port == 51820
    with pytest.raises(ConfigError, match="is larger than"):
        read(INTERFACE + "\n")


@pytest.mark.parametrize(
    ("start", "repeated", "times", "problem"),
    [
        (INTERFACE, "\n", 500_001, "500,000 lines"),
        ('{"a": [', "[],", 800_000, "1,500,000 words"),
        (INTERFACE, "[Peer]\n", 65_536, "line 65540: .* 65,536 sections"),
        (INTERFACE + "Address = ", "::1 ", 131_072, "line 5: .* 131,072 addresses"),
        (INTERFACE + "[Peer]\nAllowedIPs = ", "::1,", 131_072, "line 6: .* 131,072 addresses"),
        (INTERFACE, "#[Peer]\n", 65_537, "65,536 settings that need a warning"),
    ],
    ids=["lines", "words", "sections", "addresses", "allowed", "warnings"],
)
def test_what_a_file_holds_is_bounded_too(start, repeated, times, problem):
    with pytest.raises(ConfigError, match=problem):
        read(start + repeated * times)


def test_a_label_is_escaped_where_the_locale_lacks_its_letters():
    command = [sys.executable, "-m", "raftstore", "wireguard", "import", "-", "--dry-run"]
    file = (INTERFACE + peer(2, "# Name = Zo\xeb")).encode()
    output = subprocess.run(command, input=file, capture_output=True, check=True, env=os.environ | ASCII_LOCALE)
    assert rb"Zo\xeb" in output.stdout
