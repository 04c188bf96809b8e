"""Three gateways on real nodes, with fake data paths that support a warm standby."""

import contextlib

from raftstore import local_cluster
from raftstore.system.clock import SystemClock
from raftstore.testing.waiting import until
from tests.gateway.floating_rig import NAMES, Cloud, holder
from tests.support.data_path import TIMING, DataPath, is_healthy, serve


class WarmPath(DataPath):
    """Tracks its warm clients separately. Only its gate blocks them."""

    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self.warm_clients = {}
        self.called = []
        self.cools = True
        self.probes_until_ns = 0
        open_until = self.wall.open_until

        def watched(until_ns, version=0):
            open_until(until_ns, version)
            entries = [*(self.keys[name] for name in self.kernel), *(one.entry for one in self.warm_clients.values())]
            for entry in entries if until_ns > SystemClock.now_ns() else ():
                self.mistakes += [
                    f"{entry} passes twice" for other in self.others if other is not self and other.passes(entry)
                ]

        self.wall.open_until = watched

    def warm_path(self):
        return self

    async def warm(self, clients):
        if self.wall.deadline_ns:
            self.mistakes.append("clients came behind an open gate")
        self.warm_clients |= clients
        return clients

    async def cool(self, session_ids):
        if not self.cools:
            raise OSError("the device is busy")
        for session_id in session_ids:
            self.warm_clients.pop(session_id, None)

    def damaged(self):
        return ()

    def switch(self, staying):
        for session_id, client in self.warm_clients.items():
            self.kernel[session_id], self.keys[session_id] = None, client.entry
        self.warm_clients, self.staying = {}, staying

    def call(self):
        self.called += self.staying.items()

    def pass_probes_until(self, until_ns):
        self.probes_until_ns = until_ns

    def has_warm(self, names):
        return self.node.status().get("warm_clients") == len(names) and self.warm_clients.keys() == set(names)


@contextlib.asynccontextmanager
async def site(*, has_gate=True):
    """Three gateways. The first serves all clients."""
    cloud, paths = Cloud(), []
    async with local_cluster(3, timing=TIMING, takeover="auto") as nodes:
        for node in nodes.values():
            WarmPath(node, paths, has_gate=has_gate, mode=cloud.mode).engine.health.ready_by(0)
            await paths[-1].start()
        try:
            await until(lambda: all(is_healthy(path, other) for path in paths for other in paths))
            await serve(paths, *NAMES)
            await until(lambda: holder(cloud, paths))
            yield cloud, sorted(paths, key=lambda path: path.node.node_id != cloud.at)
        finally:
            for path in paths:
                path.may_release.set()
                await path.stop()
    assert [path.mistakes for path in paths] == [[]] * len(paths)
