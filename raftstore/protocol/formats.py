"""Data format versions, and the errors for data that another release wrote.

Everything that is stored or sent has a version, which its reader checks. Intact data in another version is not
corruption. The advice for corruption is to move the data away, which here would discard data that another release can
read.

The *data format* is the version of a whole data directory. It is recorded in the file `identity` and in each snapshot.
Data format 4 adds session values and leases that can end early to format 3. Data format 5 adds spent tokens to sessions
and a recorded loss to nodes, and stores sessions packed, as they are in memory. Data format 6 adds lasting sessions.
Snapshots and backups are read in all four. They are written in format 6 from protocol level 5 on, and in format 5
before that, so that a rollback can read them. docs/reference/formats.md lists the other versions.
"""

from raftstore.errors import FormatError

DATA_FORMAT = 3
LEVEL_3_DATA_FORMAT = 4
LEVEL_4_DATA_FORMAT = 5
LEVEL_5_DATA_FORMAT = 6
SNAPSHOT_FORMATS = (DATA_FORMAT, LEVEL_3_DATA_FORMAT, LEVEL_4_DATA_FORMAT, LEVEL_5_DATA_FORMAT)
FIRST_DATA_FORMAT = 1  # `raftstore upgrade` converts it. No release wrote format 2.

UPGRADE = "stop all nodes and run `raftstore upgrade`"


def snapshot_format_at(level: int) -> int:
    """Return the format in which a cluster at this protocol level writes its snapshots."""
    return LEVEL_5_DATA_FORMAT if level >= 5 else LEVEL_4_DATA_FORMAT


def other_format(path: str, what: str, version: int, known: int) -> FormatError:
    """Return the error for `what` in the file `path`, which has format `version` where this release reads `known`."""
    found = f"{what} has format version {version}, but this raftstore reads version {known}"
    return FormatError(path, version, f"{found}; {_use_its_release(version, known)}")


def other_data_format(path: str, what: str, version: int, newest: int = DATA_FORMAT) -> FormatError:
    """Return the error for `what` in the file `path`, which belongs to the data format `version`."""
    found = f"{what} has data format {version}, but this raftstore reads data format {newest}"
    advice = UPGRADE if version == FIRST_DATA_FORMAT else _use_its_release(version, newest)
    return FormatError(path, version, f"{found}; {advice}")


def unknown_format(path: str, what: str, name: str, number: int) -> FormatError:
    """Return the error for `what` in the file `path`, whose format number no release has used so far.

    `name` says what the number is, such as "entry format".
    """
    found = f"{what} has {name} {number}, which this release does not support"
    return FormatError(path, number, f"{found}; keep the file, and use the release of raftstore that wrote it")


def check_level(path: str, level: int, level_max: int) -> None:
    """Raise FormatError if the cluster whose data is at `path` uses a protocol level above `level_max`."""
    if level > level_max:
        found = f"the cluster uses protocol level {level}, but this release supports only level {level_max}"
        raise FormatError(path, level, f"{found}; {_use_its_release(level, level_max)}")


def _use_its_release(version: int, known: int) -> str:
    return f"keep the file, and use the {'newer' if version > known else 'older'} release of raftstore that wrote it"
