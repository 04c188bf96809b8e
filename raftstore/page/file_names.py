"""Names a client's file. `wg-quick` and the phone apps name the tunnel after the file, and allow 15 characters."""

import hashlib
from collections.abc import Iterable, Iterator

TUNNEL_NAME_MAX = 15  # characters before ".conf". A longer client name is shortened, and ends in a digest.
DIGEST_LENGTHS = (4, 8, 13)  # The next one is used if another client might get the same name.


def file_name(name: str, all_names: Iterable[str]) -> str:
    """Return a name that none of the other clients has got, even on a file system that ignores case."""
    taken = {choice.lower() for other in all_names if other != name for choice in _choices(other)}
    *preferred, last = _choices(name)
    return next((choice for choice in preferred if choice.lower() not in taken), last) + ".conf"


def _choices(name: str) -> Iterator[str]:
    if len(name) <= TUNNEL_NAME_MAX:
        yield name
    digest = hashlib.sha256(name.encode()).hexdigest()
    for length in DIGEST_LENGTHS:
        beginning = name[: TUNNEL_NAME_MAX - length - 1].rstrip(".-_")
        yield f"{beginning}-{digest[:length]}"
