"""The identity file records a data directory's owner, its strategy, and the random number that identifies it."""

import random
from zlib import crc32

import pytest

from raftstore.config import STRATEGIES
from raftstore.errors import CorruptionError, FormatError, StorageError
from raftstore.storage.identity import Identity, format_version, read_identity, write_identity
from raftstore.storage.store import Store
from raftstore.storage.values import HardState
from tests.storage.fake_disk import FakeDisk, PowerLoss
from tests.storage.storage_scenes import DATA, SMALL, append, entries, open_store, ready_store

PATH = f"{DATA}/identity"
TEXT = b"""{"cluster": "c", "created_wall_ms": 1700000000000, "format_version": 3, "node_id": "n1", "store_id": 77,\
 "strategy": "shared"}
"""
OTHER = {"shared": "sticky", "sticky": "shared"}


def disk_with(content: bytes) -> FakeDisk:
    disk = FakeDisk()
    disk.makedirs(DATA)
    file = disk.open(PATH, create=True)
    file.pwrite(content, 0)
    file.datasync()
    file.close()
    disk.sync_dir(DATA)
    return disk


def sealed(text: bytes) -> bytes:
    return b"%08x\n" % crc32(text) + text


def used_directory(disk: FakeDisk, strategy: str) -> None:
    """Make a directory that holds a term and three entries, and close it."""
    store, _ = open_store(disk, strategy=strategy)
    store.set_hard_state(HardState(1, None))
    append(store, entries(1, 3))
    store.close()


def content_of(disk: FakeDisk) -> dict[str, bytes]:
    return {path: bytes(inode.current) for path, inode in disk.names.items()}


@pytest.mark.parametrize("strategy", STRATEGIES)
def test_what_is_written_is_read_back(strategy: str) -> None:
    """The whole identity survives a power loss right after it was written."""
    disk = FakeDisk()
    disk.makedirs(DATA)
    identity = Identity("c", "n1", 1_700_000_000_000, strategy, 2**64 - 1)
    write_identity(disk, DATA, identity)
    assert read_identity(disk.restart(random.Random(1)), DATA) == identity


@pytest.mark.parametrize("strategy", STRATEGIES)
def test_the_other_strategy_is_refused_with_instructions_for_changing_it(strategy: str) -> None:
    """The error is one line that says what to do. The refused start changes no byte and leaves no lock."""
    disk = FakeDisk()
    used_directory(disk, strategy)
    before = content_of(disk)
    with pytest.raises(StorageError) as refusal:
        open_store(disk, strategy=OTHER[strategy])
    text = str(refusal.value)
    assert not isinstance(refusal.value, CorruptionError), "the data is sound: nobody is told to rebuild it"
    said = f"belongs to strategy {strategy!r}, but cluster.conf says {OTHER[strategy]!r}"
    assert text.startswith(f"{DATA}: this directory {said}")
    assert "\n" not in text
    steps = ["sessions cannot move", f"go back to {strategy!r}", "until the sessions have ended", "give them up"]
    steps += ["stop all nodes", "every node an empty data directory", f"start them with {OTHER[strategy]!r}"]
    places = [text.find(step) for step in steps]
    assert -1 not in places
    assert places == sorted(places)
    assert content_of(disk) == before
    assert not disk.locked
    store, found = open_store(disk, strategy=strategy)
    assert found.entries == entries(1, 3)
    store.close()


@pytest.mark.parametrize("strategy", STRATEGIES)
def test_a_directory_without_a_promise_is_refused_too(strategy: str) -> None:
    """The first start fixes the strategy, even if the node has stored nothing else yet."""
    disk = FakeDisk()
    store, found = open_store(disk, strategy=strategy)
    assert found.hard_state is None
    store.close()
    with pytest.raises(StorageError, match=f"belongs to strategy '{strategy}'"):
        open_store(disk, strategy=OTHER[strategy])


def test_an_empty_directory_takes_the_new_strategy() -> None:
    """The error recommends an empty directory, and that works."""
    disk = FakeDisk()
    used_directory(disk, "shared")
    store, found = open_store(disk, "/elsewhere", strategy="sticky")
    assert found.hard_state is None
    store.close()
    identity = read_identity(disk, "/elsewhere")
    assert identity is not None
    assert identity.strategy == "sticky"


def test_a_store_that_names_no_strategy_is_shared() -> None:
    """ "shared" is the default, both for a new directory and for a used one."""
    disk = FakeDisk()
    Store.open(disk, DATA, cluster="c", node_id="n1", entropy=random.Random(1).randbytes)[0].close()
    identity = read_identity(disk, DATA)
    assert identity is not None
    assert identity.strategy == "shared"
    used = FakeDisk()
    used_directory(used, "sticky")
    with pytest.raises(StorageError, match="belongs to strategy 'sticky'"):
        Store.open(used, DATA, cluster="c", node_id="n1")


def test_a_foreign_directory_is_reported_as_foreign_first() -> None:
    """The error about the owner comes before the one about the strategy, which recommends an empty directory."""
    disk = FakeDisk()
    ready_store(disk).close()
    with pytest.raises(StorageError, match="belongs to node 'n1' of cluster 'c', not to node 'n2'"):
        open_store(disk, node_id="n2", strategy="sticky")


def test_an_interrupted_setup_never_mixes_strategies() -> None:
    """Wherever the first start loses power, the directory then is sticky or still has no identity."""
    crashes = 0
    for call in range(1, 100):
        disk = FakeDisk()
        disk.crash_at = call
        try:
            open_store(disk, strategy="sticky")[0].abandon()
            break
        except PowerLoss:
            crashes += 1
        left = disk.restart(random.Random(call))
        identity = read_identity(left, DATA) if left.exists(PATH) else None
        if identity is not None:
            assert identity.strategy == "sticky"
            with pytest.raises(StorageError, match="belongs to strategy 'sticky'"):
                open_store(left.copy(), strategy="shared")
        store, found = open_store(left, strategy="sticky")
        assert found.hard_state is None
        store.close()
    assert crashes > 5


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        (TEXT.replace(b'"node_id"', b'"node"'), "not an intact identity file"),
        (TEXT.replace(b'"store_id"', b'"store"'), "not an intact identity file"),
        (TEXT.replace(b'"store_id": 77,', b""), "not an intact identity file"),
        (TEXT.replace(b"77", b'"77"'), "not an intact identity file"),
        (TEXT.replace(b"77", b"0"), "not an intact identity file"),
        (TEXT.replace(b"{", b'{"extra": 1, '), "not an intact identity file"),
        (b"[]\n", "not an intact identity file"),
        (TEXT.replace(b'"format_version": 3', b'"format_version": 4, "more": 3'), "data format 4"),
    ],
)
def test_an_identity_that_is_not_understood_is_refused(text: bytes, problem: str) -> None:
    """The checksum is right but the content is not. The error names the file, and a later format's version."""
    with pytest.raises(StorageError, match=problem) as refusal:
        read_identity(disk_with(sealed(text)), DATA)
    assert PATH in str(refusal.value)


def test_a_directory_of_the_first_release_names_the_upgrade_and_stays_as_it_is() -> None:
    """Not even the lock is taken, because that writes a file."""
    text = b'{"cluster": "c", "created_wall_ms": 1700000000000, "format_version": 1, "node_id": "n1"}\n'
    disk = disk_with(sealed(text))
    with pytest.raises(FormatError, match=r"data format 1.*stop all nodes and run `raftstore upgrade`$") as refusal:
        open_store(disk)
    assert (refusal.value.path, refusal.value.version) == (PATH, 1)
    assert format_version(disk, DATA) == 1
    assert disk.listdir(DATA) == ["identity"]


def test_a_directory_without_an_identity_has_no_format() -> None:
    assert format_version(FakeDisk(), DATA) is None


def test_a_strategy_from_the_future_is_refused_by_name() -> None:
    """A directory with an unknown strategy cannot be opened with any known one."""
    disk = FakeDisk()
    used_directory(disk, "elsewhere")
    for strategy in STRATEGIES:
        with pytest.raises(StorageError, match="belongs to strategy 'elsewhere'"):
            open_store(disk, strategy=strategy)


# --- the store id ----------------------------------------------------------------------------------------------------


def test_a_directory_keeps_its_store_id_over_restarts() -> None:
    """The first start chooses the number, and it is on disk before any other node learns it.

    The cluster counts a node's votes by this number. If it were lost after others had learned it, the node would lose
    its vote.
    """
    for seed in range(20):
        disk = FakeDisk()
        store, found = open_store(disk, seed=seed)
        store.abandon()
        for restart in range(3):
            disk = disk.restart(random.Random(restart))  # The power fails as soon as the directory is open.
            store, again = open_store(disk, seed=100 + restart)
            assert again.store_id == found.store_id != 0
            store.set_hard_state(HardState(restart + 1, None))
            store.abandon()


def test_no_two_directories_have_the_same_store_id() -> None:
    """That holds for directories of several nodes, and for one that was emptied and set up again."""
    found = [Store.open(FakeDisk(), DATA, cluster="c", node_id="n1", limits=SMALL)[1].store_id for _ in range(100)]
    assert len(set(found)) == 100
    assert all(0 < store_id < 1 << 64 for store_id in found)
    assert max(found) > 1 << 32, "the whole number must be random, so that nobody has the same one by chance"


def test_a_store_id_is_never_zero() -> None:
    """Even if the operating system returns zeros, the number is not 0, because 0 means that there is no directory."""
    _, found = Store.open(FakeDisk(), DATA, cluster="c", node_id="n1", limits=SMALL, entropy=bytes)
    assert found.store_id != 0
