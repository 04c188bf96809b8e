"""Builds the images for the tests, and saves them in one file: python -m tests.kubernetes.images BUSYBOX FILE"""

import shlex
import shutil
import sys
import tempfile
from importlib.util import find_spec
from pathlib import Path

from tests.kubernetes.page import BUILD_SERVER, REGISTRY
from tests.places.podman_site import ROOT, Builder, removing_cgroups

WORKERS = """
FROM localhost/raftstore
COPY app /app/
WORKDIR /app
ENTRYPOINT ["/opt/raftstore/bin/python", "-m", "uvicorn", "web_worker:app", "--host", "0.0.0.0", \
            "--timeout-graceful-shutdown", "1"]
"""
# Its process only holds a pod's namespaces.
PAUSE = """
FROM scratch
COPY busybox /
ENTRYPOINT ["/busybox", "sleep", "2147483647"]
"""
# Each name in the cluster, with the image that it stands for.
NAMES = {
    f"{REGISTRY}/raftstore:1": "raftstore",
    f"{REGISTRY}/server:1": "server:1",
    f"{REGISTRY}/server:2": "server:1",
    f"{REGISTRY}/workers:1": "workers",
    f"{REGISTRY}/pause:1": "pause",
}


def build(directory, busybox, archive):
    context = directory / "context"
    for package in ("uvicorn", "h11"):  # Both are pure Python, and the image has no pip.
        shutil.copytree(Path(find_spec(package).origin).parent, context / "app" / package)
    shutil.copy(ROOT / "examples" / "web_worker.py", context / "app")
    shutil.copy(busybox, context)

    builder = Builder(directory)
    builder.build()
    builder.type(BUILD_SERVER)
    for tag, recipe in {"workers": WORKERS, "pause": PAUSE}.items():
        builder.type(f"podman build --tag {tag} --file - {shlex.quote(str(context))} <<'END'{recipe}END")
    for name, image in NAMES.items():
        builder.type(f"podman tag localhost/{image} {name}")
    builder.type(shlex.join(["podman", "save", "--multi-image-archive", "--output", archive, *NAMES]))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch, removing_cgroups():
        build(Path(scratch), *sys.argv[1:])
