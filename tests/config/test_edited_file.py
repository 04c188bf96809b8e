"""cluster.conf as people save it: harmless changes alter nothing, and messages name the line and the cause."""

import errno
import os
import random
import re
import tomllib
from pathlib import Path

import pytest

from raftstore.config import ClusterConfig
from raftstore.config.file import ConfigFile
from raftstore.errors import ConfigError
from raftstore.manage.cluster import Cluster
from raftstore.manage.members.node_files import check_new, forget, prepare
from raftstore.members import Member
from tests.support.editors import ENCODINGS, IN_CP1252, as_edited

CLEAN = """\
cluster = "vpn"  # Z\xfcrich's "office"
[timing]
lease_ttl_ms = 2_000
[wireguard]
address = "198.51.100.10"
clients = [
  "10.0.0.128/25",
]
[[node]]
id = "vpn-1"
peer = "127.0.0.1:7401"
api = "unix:/run/a b#1"
[[node]]
id = "vpn-2"
peer = "127.0.0.1:7402"
api = "unix:/run/2"
"""
QUOTE_PAIRS = ('""', "''", "\u201c\u201d", "\u201e\u201c", "\u2018\u2019", '"\u201d', "\xab\xbb")
REMARKS = ("", "", "\n", "\n# [[node]] isn't \u201chere", f"  {IN_CP1252} x = [")
NEW = Member("vpn-3", "127.0.0.1:7403")


@pytest.fixture
def file(tmp_path):
    return tmp_path / "cluster.conf"


def load(file, content):
    file.write_bytes(content.encode() if isinstance(content, str) else content)
    return ClusterConfig.load(file)


def problem_of(file, content):
    with pytest.raises(ConfigError) as caught:
        load(file, content)
    assert str(caught.value).isprintable()
    return str(caught.value).removeprefix(f"{file}: ")


def edited(encoding, rng):
    text = re.sub(r"\n", lambda _: rng.choice(REMARKS) + "\n", CLEAN)
    text = re.sub(r'"([^" \n]*)"', lambda found: found[1].join(rng.choice(QUOTE_PAIRS)), text)
    return as_edited(text, encoding, rng)


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_harmless_changes_alter_nothing(file, encoding):
    clean = load(file, CLEAN)
    for seed in range(20):
        assert load(file, edited(encoding, random.Random(seed))) == clean, seed


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_adding_and_removing_members_preserves_the_rest_of_the_file(file, encoding):
    for seed in range(8):
        before = edited(encoding, random.Random(seed))
        first, second = load(file, before).nodes
        check_new(Cluster(file), NEW)
        assert "Add this node" not in prepare(Cluster(file), NEW)
        assert file.read_bytes().startswith(before), seed
        with_new = ClusterConfig.load(file)
        assert with_new.node_ids == ("vpn-1", "vpn-2", "vpn-3"), seed

        assert "no longer lists vpn-3" in forget(Cluster(file), "vpn-3")
        assert file.read_bytes().startswith(before), seed
        assert ClusterConfig.load(file).nodes == (first, second), seed
        assert "no longer lists vpn-1" in forget(Cluster(file), "vpn-1")
        left = ClusterConfig.load(file)
        assert (left.nodes, left.wireguard, left.timing) == ((second,), with_new.wireguard, with_new.timing), seed


def test_new_lines_use_the_existing_line_endings(file):
    load(file, CLEAN.replace("\n", "\r\n"))
    prepare(Cluster(file), NEW)
    assert file.read_bytes().endswith(b'\r\n\r\n[[node]]\r\nid = "vpn-3"\r\npeer = "127.0.0.1:7403"\r\n')


def test_a_list_of_nodes_is_left_to_the_operator(file):
    inline = 'cluster = "c"\nnode = [{id = "vpn-1", peer = "a:1"}]\n'
    load(file, inline)
    check_new(Cluster(file), NEW)
    assert "Add this node" in prepare(Cluster(file), NEW)
    assert file.read_text() == inline


def test_a_failed_change_leaves_the_file_unchanged(file, monkeypatch):
    def full(_file):
        raise OSError(errno.ENOSPC, "No space left on device")

    load(file, CLEAN)
    monkeypatch.setattr(os, "fsync", full)
    assert "Delete its [[node]] table" in forget(Cluster(file), "vpn-1")
    assert file.read_bytes() == CLEAN.encode()


@pytest.mark.parametrize("quote", ['"', "'", '"""', "'''"])
def test_valid_toml_keeps_its_meaning(quote):
    rng = random.Random(quote)
    compared = 0
    for _ in range(500):
        inside = "".join(rng.choices("\"'\\#[].=\n a\xa0\u200b\u201c\u201d\u2019", k=rng.randrange(8)))
        text = f"a = {quote}{inside}{quote}\nb = 1\n"
        try:
            strict = tomllib.loads(text)
        except tomllib.TOMLDecodeError:
            continue
        found = ConfigFile(text.encode(), "file")
        assert (found.values, found.line_of("b")) == (strict, text.count("\n")), text
        compared += 1
    assert compared > 200


@pytest.mark.parametrize(
    ("added", "problem"),
    [
        ('takeover = "auto"', "node vpn-2.takeover: .* at the top of the file, above the first table on line 2"),
        ('cluster = "other"', "at the top of the file, where line 1 already sets it"),
        ("lease_ttl_ms = 900", r"belongs in \[timing\], which starts on line 2"),
        ('dns = ["10.0.0.53"]', r"belongs in \[wireguard\], which starts on line 4"),
        ("sessions.ttl_max_ms = 9", r"Write \[sessions\] on its own line"),
        ("Weight = 2", "Did you mean 'weight'"),
        ('"a\\nb" = 1', "this key is unknown"),
        ("weight = -1", "node vpn-2.weight: the value -1"),
        ('weight = "2"', "Write it without quotes"),
        ("[[node]]", r"node\[3\].id: this key is missing"),
        ("[timing]", "duplicate table"),
        ('id = "vpn-3"', "duplicate key"),
        ("role = witness", "Put strings in quotes"),
        ("weight = 1,000", "numbers without a unit or commas"),
        ("; remark", 'A comment starts with "#"'),
        ("```", "Markdown code fence"),
        ("weight \uff1d 1", r"U\+FF1D \(fullwidth equals sign\)"),
        ('role = "witness\xa0"', r"invisible character U\+00A0 \(no-break space\)"),
        ('data_dir = "/srv/\u200bdata"', r"invisible character U\+200B"),
        ('data_dir = "~no-such-user/data"', "has no home directory for '~no-such-user'"),
        ('role = "witness', "a quote is not closed"),
        ('role = ""\u200b"a"', "two strings follow each other"),
        ("[audit\n\n", "a bracket is not closed"),
        ("# one\rweight = 2", "invalid character"),
    ],
)
def test_a_mistake_is_reported_with_its_line(file, added, problem):
    assert re.match(f"line 17: .*{problem}", problem_of(file, CLEAN + added))


@pytest.mark.parametrize(
    "added", [b'data_dir = "caf\xe9"', b"data_dir = \x93d\x94", b"weight =\xa02", b'"\xe9" = 1', b"[caf\xe9]"]
)
def test_only_a_comment_may_be_in_another_encoding(file, added):
    assert problem_of(file, CLEAN.encode() + added) == "line 17: this text is not UTF-8. Save the file as UTF-8."


def test_a_comment_in_another_encoding_changes_no_path(file):
    both = CLEAN.encode("cp1252") + 'data_dir = "/\u201ccaf\xe9\u201d"'.encode() + b"  # caf\xe9"
    assert load(file, both).nodes[1].data_dir == Path("/\u201ccaf\xe9\u201d")


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("a." * 20_000 + "a = 1", "a key has more than 16 parts"),
        ('"a".' * 20_000 + "a = 1", "a key has more than 16 parts"),
        ("a = " + "9" * 5_000, "a key or a number has more than 200 characters"),
        ("a = " + "{a = " * 5_000, "more than 16 brackets are open"),
        ("a = [" + "1," * 30_000 + "]", "the file has more than 50,000 tokens"),
        (f'a = "{"x" * 5_000}"', "a string has more than 4,096 characters"),
    ],
    ids=len,
)
def test_input_beyond_a_limit_gets_one_line(file, text, problem):
    assert problem_of(file, text) == f"line 1: {problem}. Is it really a cluster.conf?"


def test_an_endless_file_is_refused():
    with pytest.raises(ConfigError, match="is larger than 1,048,576 bytes"):
        ClusterConfig.load("/dev/zero")


def test_every_path_may_start_with_a_tilde(file, monkeypatch):
    monkeypatch.setenv("HOME", "/h")
    text = CLEAN.replace("[wireguard]", '[wireguard]\nkey = "~/w"').replace("unix:/run/2", "unix:~/s")
    text += 'data_dir = "~/d"\ncert = "~/c"\nkey = "~/k"\n[storage]\ndata_dir = "~"\n'
    found = load(file, text + '[audit]\ndir = "~/a"\narchive = "~/old"\n[tls]\nca = "~/ca"\ndir = "~/t"\n')
    first, second = found.nodes
    paths = [found.wireguard.key, found.ca_path, found.audit.archive, first.data_dir, first.cert, first.audit_dir]
    paths += [second.api.path, second.data_dir, second.cert, second.key]
    expected = ["w", "ca", "old", "vpn-1", "t/vpn-1.pem", "a/vpn-1", "s", "d", "c", "k"]
    assert list(map(str, paths)) == [f"/h/{name}" for name in expected]


@pytest.mark.parametrize(
    ("added", "key", "path"),
    [
        ('[storage]\ndata_dir = "~/raftstore"', "storage.data_dir", "~/raftstore"),
        ('[audit]\ndir = "~/raftstore"', "audit.dir", "~/raftstore"),
        ('data_dir = "~root/d"', "data_dir", "~root/d"),
    ],
)
def test_a_path_that_exists_with_a_literal_tilde_is_refused(file, added, key, path):
    """If it were expanded, a node that has its data there would start empty."""
    (file.parent / path).mkdir(parents=True)
    problem = problem_of(file, (CLEAN + added).encode())
    assert f"{key}: {file.parent / path} exists" in problem and 'Write "./" before the "~"' in problem


def test_a_leading_dot_keeps_the_tilde_literal(file):
    literal = file.parent / "~" / "raftstore"
    literal.mkdir(parents=True)
    found = load(file, CLEAN + '[storage]\ndata_dir = "./~/raftstore"')
    assert found.nodes[0].data_dir == literal / "vpn-1"
