"""Knows which names the cluster's certificates have, so that the revocation of a wrong one does not pass for done.

A name is known from `cluster.conf`, from a certificate in the CA's directory, or from the file `issued.txt` there.
That file has a line for each certificate of `raftstore cert client`, whose own files usually leave with their holder.
Only the first word of a line counts, and nothing but this check reads it.
"""

import fcntl
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from difflib import get_close_matches
from itertools import chain, islice
from pathlib import Path

from raftstore.config import ClusterConfig
from raftstore.errors import ConfigError, RaftstoreError
from raftstore.manage.cluster import OPERATOR
from raftstore.manage.progress import Progress
from raftstore.system.atomic_files import WantedFile, write_together
from raftstore.system.foreign_links import open_file, real_path
from raftstore.system.saved_text import SavedText
from raftstore.system.text_files import read_bytes, read_file
from raftstore.transport.certs import CLIENT_URI, NODE_URI, Issued
from raftstore.transport.tls import own_certificates, uris_in

# A larger file `issued.txt` is neither read nor extended, so `cert revoke` needs `--issued-elsewhere`.
ISSUED_BYTES_MAX = 16 * 1024 * 1024
CERTIFICATE_FILES_MAX = 2_000  # `cert revoke` looks for a name in at most this many files of the CA's directory.

_HEADING = b"# The name, the role and the expiry of each certificate that `raftstore cert client` has issued here.\n"
_CERTIFICATE_FILES = ("*.pem", "*.crt", "*/*.pem", "*/*/*.pem")


def remember(config: ClusterConfig, name: str, role: str, issued: Issued, progress: Progress) -> None:
    """Add a new certificate to `issued.txt`. A failure is only reported, because the certificate is valid."""
    line = f"{name} {role} {issued.certificates[0].not_valid_after_utc:%Y-%m-%d}"
    try:
        _append(real_path(_issued_path(config)), line)
    except (OSError, RaftstoreError) as problem:
        progress(f"The certificate cannot be recorded: {problem}. Revoking {name} may need --issued-elsewhere.")


def _append(path: Path, line: str) -> None:
    with suppress(FileExistsError):
        write_together([WantedFile(path, _HEADING, 0o644)], overwrite=False, apply_umask=True, keep_owner=True)
    with open_file(path, for_update=True) as file:
        fcntl.flock(file, fcntl.LOCK_EX)  # Scripts issue certificates in parallel.
        saved = read_bytes(file, str(path), ISSUED_BYTES_MAX)
        file.write(SavedText(saved).with_lines([line]).removeprefix(saved))


def about_unknown(config: ClusterConfig, names: Iterable[str]) -> str | None:
    """Return a sentence for each of these names that no known certificate has, with the likely one, or None."""
    known = {OPERATOR, *config.node_ids, *_remembered(config)}
    unknown = [name for name in names if name not in known]
    if not unknown:
        return None
    in_files = dict(_names_in_files(config))
    known.update(in_files.values())
    spellings = {path.stem.lower(): name for path, name in in_files.items()} | {name.lower(): name for name in known}
    return " ".join(_about(name, spellings) for name in unknown if name not in known) or None


def _about(name: str, spellings: Mapping[str, str]) -> str:
    typed = name.lower().removesuffix(".pem").removesuffix(".crt").removesuffix(".key")
    hints = [f"Did you mean {spellings[near]}?" for near in get_close_matches(typed, spellings, n=1)]
    return " ".join([f"No known certificate is named {name}.", *hints])


def _issued_path(config: ClusterConfig) -> Path:
    return config.ca_path.with_name("issued.txt")


def _remembered(config: ClusterConfig) -> list[str]:
    """A file that cannot be read must not delay a revocation. Its names then count as unknown."""
    try:
        lines = read_file(_issued_path(config), ISSUED_BYTES_MAX).splitlines()
    except OSError, ConfigError:
        return []
    return [words[0] for line in lines if (words := line.partition("#")[0].split())]


def _names_in_files(config: ClusterConfig) -> Iterator[tuple[Path, str]]:
    """Yield the certificates of this cluster in the CA's directory, each with its name."""
    paths = chain.from_iterable(map(config.ca_path.parent.glob, _CERTIFICATE_FILES))
    for path in filter(Path.is_file, islice(paths, CERTIFICATE_FILES_MAX)):
        with suppress(RaftstoreError, ValueError):  # It may hold a key, or anything else.
            for uri in uris_in(own_certificates(path)[0]):
                if (named := CLIENT_URI.match(uri) or NODE_URI.match(uri)) and named[1] == config.cluster:
                    yield path, named[2]
