"""Builds the images for the tests, and saves them in one file: python -m tests.kubernetes.images BUSYBOX FILE"""

import shlex
import shutil
import sys
import tempfile
from pathlib import Path

from tests.kubernetes.page import BUILD_SERVER, BUILD_WORKERS, REGISTRY
from tests.places.podman_site import ROOT, Builder, removing_cgroups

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
    f"{REGISTRY}/workers:1": "workers:1",
    f"{REGISTRY}/pause:1": "pause",
}


def build(directory, busybox, archive):
    context = directory / "context"
    context.mkdir()
    shutil.copy(busybox, context)

    builder = Builder(directory)
    builder.build()
    builder.type(BUILD_SERVER)
    variables = {"PIP_CONSTRAINT": ROOT / ".ci/constraints.txt", "TMPDIR": directory}
    exports = shlex.join(f"{name}={value}" for name, value in variables.items())
    builder.type(f"export {exports}\n{BUILD_WORKERS}")
    builder.type(f"podman build --tag pause --file - {shlex.quote(str(context))} <<'END'{PAUSE}END")
    for name, image in NAMES.items():
        builder.type(f"podman tag localhost/{image} {name}")
    builder.type(shlex.join(["podman", "save", "--multi-image-archive", "--output", archive, *NAMES]))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch, removing_cgroups():
        build(Path(scratch), *sys.argv[1:])
