"""Creates directories that other users must be able to enter, even under a service's strict umask."""

from pathlib import Path

ENTER_ONLY = 0o711  # Anyone may pass through it, and only its owner may list or change it.


def make_directory(path: Path, mode: int = 0o755) -> None:
    """Create a directory and its parents, regardless of the umask. Existing directories are left unchanged."""
    if not path.is_dir():
        make_directory(path.parent)
        path.mkdir(mode)
        path.chmod(mode)
