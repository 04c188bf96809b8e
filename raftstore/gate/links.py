"""The tcx links of gates. Since Linux 6.6, tcx programs run before all `tc` filters, and `tc` does not list them.

A link is pinned in the bpffs, so it outlives its process, and deleting the pin removes it. A program attached without a
link would also outlive its process, but the next process would need CAP_SYS_ADMIN to identify it, and an operator could
not remove it with ordinary tools.

The name of a pin is `raftstore-GATE-_USE_DEVICE_HOOK`, with the use in hexadecimal and the last two as numbers.

All functions work in the network namespace of the calling thread.
"""

import contextlib
import os
import re
import socket
from collections.abc import Iterator
from typing import NamedTuple

from raftstore.system import bpf

_DIRECTIONS = {hook: direction for direction, hook in bpf.TCX_HOOKS.items()}
_PIN = re.compile(rf"raftstore-([\w-]+)-_((?:[2-7][0-9a-f])+)_(\d+)_({'|'.join(map(str, _DIRECTIONS))})")


class GateLink(NamedTuple):
    """One use of a gate in one direction of a device. The link need not exist."""

    bpffs: str
    gate: str
    use: str
    device_number: int
    direction: str

    @property
    def path(self) -> str:
        """The path at which the link is pinned."""
        place = f"{self.use.encode().hex()}_{self.device_number}_{bpf.TCX_HOOKS[self.direction]}"
        return f"{self.bpffs}/raftstore-{self.gate}-_{place}"

    def program_id(self) -> int | None:
        """Return the id of the link's program, or None if the link does not exist or its device is gone."""
        with contextlib.suppress(FileNotFoundError), _closing(bpf.open_pinned(self.path)) as link:
            return bpf.linked_program(link)
        return None

    def replace_program(self, code: bytes) -> None:
        """Replace the link's program, keeping its position."""
        with _closing(bpf.load_filter(code)) as program, _closing(bpf.open_pinned(self.path)) as link:
            bpf.update_link(link, program)

    def put_first(self, code: bytes) -> None:
        """Attach this program before all others. The previous link stays until then, so no packet slips through."""
        temporary = f"{self.bpffs}/raftstore-{self.gate}-{self.use}"  # `uninstall` removes it after a crash.
        with contextlib.suppress(FileNotFoundError):
            os.unlink(temporary)
        with (
            _closing(bpf.load_filter(code)) as program,
            _closing(bpf.link_first(program, self.device_number, self.direction)) as link,
        ):
            bpf.pin(link, temporary)
        with self._detaching():
            os.rename(temporary, self.path)

    def remove(self) -> None:
        """Remove the link, if it exists."""
        with contextlib.suppress(FileNotFoundError), self._detaching():
            os.unlink(self.path)

    @contextlib.contextmanager
    def _detaching(self) -> Iterator[None]:
        """Detach the link whose pin the block deletes. The kernel would otherwise do so asynchronously."""
        try:
            descriptor = bpf.open_pinned(self.path)
        except FileNotFoundError:
            yield
            return
        with _closing(descriptor):
            yield
            bpf.detach_link(descriptor)


def pinned_links(bpffs: str) -> list[GateLink]:
    """Return the links of all gates. Their devices may be gone, or be in other network namespaces."""
    try:
        names = sorted(os.listdir(bpffs))
    except FileNotFoundError:
        return []
    found = (match.groups() for match in map(_PIN.fullmatch, names) if match)
    return [
        GateLink(bpffs, gate, bytes.fromhex(use).decode(), int(number), _DIRECTIONS[int(hook)])
        for gate, use, number, hook in found
    ]


def tcx_programs(bpffs: str, device: str, direction: str) -> dict[int, GateLink | None] | None:
    """Return the ids of the device's tcx programs in execution order, or None if the kernel lacks tcx.

    A gate's program maps to its link. A missing device has no programs.
    """
    try:
        number = socket.if_nametoindex(device)
    except OSError:
        return {}
    ids = bpf.query_tcx(number, direction)
    if ids is None:
        return None
    links = (link for link in pinned_links(bpffs) if (link.device_number, link.direction) == (number, direction))
    by_id = {link.program_id(): link for link in links} if ids else {}
    return {program_id: by_id.get(program_id) for program_id in ids}


def remove_orphans(bpffs: str, gate: str) -> None:
    """Remove this gate's links whose devices no longer exist."""
    for link in pinned_links(bpffs):
        if link.gate == gate and link.program_id() is None:
            link.remove()


@contextlib.contextmanager
def _closing(descriptor: int) -> Iterator[int]:
    try:
        yield descriptor
    finally:
        os.close(descriptor)
