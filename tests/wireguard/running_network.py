"""The example network with a `raftstore run` on each gateway, and a witness if there are only two."""

import asyncio
import json
import re

from click.testing import CliRunner

from raftstore.cli.main import main
from raftstore.testing.files import CONFIG_NAME
from raftstore.testing.network import PEER_PORT, SERVER_KEY
from raftstore.testing.processes import LocalProcesses
from raftstore.testing.waiting import wait_until
from tests.support.effort import BUSY_TIMING
from tests.wireguard.example_network import ExampleNetwork

PATIENCE_S = 45.0
WITNESS_NUMBER = 9


class Nodes(LocalProcesses):
    def __init__(self, hosts, timing, wireguard, addresses=None):
        self.hosts = hosts
        self.more_options = {}
        addresses = addresses or {name: f"10.0.0.{WITNESS_NUMBER if name == 'witness' else name[-1]}" for name in hosts}
        tables = {name: {"peer": f"{address}:{PEER_PORT}"} for name, address in addresses.items()}
        if "witness" in tables:
            tables["witness"]["role"] = "witness"
        super().__init__(tables, takeover="auto", wireguard=wireguard, timing=timing)
        (self.directory / "server.key").write_text(SERVER_KEY)

    def enter(self, node_id):
        return self.hosts[node_id].enter

    def options(self, node_id):
        return self.more_options.get(node_id, [])


class RunningNetwork(ExampleNetwork):
    """`start` bootstraps the cluster. Gateways are identified by their ids here."""

    def __init__(self, stack, directory, gateways, timing=BUSY_TIMING):
        super().__init__(stack, directory, gateways)
        self.machines = {f"vpn-{self.number(gateway)}": gateway for gateway in self.gateways}
        self.options = {}  # of `raftstore run`, by node
        self.more_keys = {}  # of [wireguard]
        self._timing = timing

    def start(self, **keys):
        hosts = {name: gateway.host for name, gateway in self.machines.items()}
        if len(hosts) == 2:
            hosts["witness"] = self.machine("witness", WITNESS_NUMBER)
        self.nodes = Nodes(hosts, self._timing, keys | self.more_keys)
        self._stack.callback(self.nodes.close)
        self.nodes.more_options = self.options
        self.nodes.start(*hosts)
        asyncio.run(self.nodes.bootstrap())

    def restart(self, name, **keys):
        """Kill a node, and start it with its own cluster.conf that has these values in [wireguard]."""
        text = (self.nodes.directory / CONFIG_NAME).read_text()
        for key, value in keys.items():
            text = re.sub(rf"^{key} = .*\n", "", text, flags=re.M)
            text = text.replace("[wireguard]\n", f"[wireguard]\n{key} = {json.dumps(value)}\n")
        (own := self.nodes.directory / f"{name}.conf").write_text(text)
        self.nodes.kill(name)
        self.nodes.start(name, config=own)

    def status_of(self, name):
        """Return the status of a node, which is empty if it does not answer."""
        return asyncio.run(self.nodes.status(name)) or {}

    def command(self, *words):
        """Run a raftstore command, and return click's result."""
        return CliRunner().invoke(main, [*words, "--config", str(self.nodes.directory / CONFIG_NAME)])

    def wait(self, condition):
        """Return the first truthy result. A failure shows the output of `status` and the logs."""
        try:
            return wait_until(condition, within_s=PATIENCE_S, poll_s=0.2)
        except Exception as problem:
            problem.add_note(self.command("status").output)
            for name in self.machines:
                problem.add_note(f"{name}: {self.status_of(name).get('probed')}\n{self.nodes.log(name)[-2_000:]}")
            raise

    def move_to(self, name):
        """Move the virtual IP. A busy machine may cost a node its lease for a moment, and then nothing is changed."""
        result = self.wait(lambda: (done := self.command("wireguard", "move", "--to", name)).exit_code != 3 and done)
        assert result.exit_code == 0, result.output

    def holder_and_standby(self):
        """Wait for the holder of the virtual IP, and return it with the next gateway."""

        def holder():
            return next(
                (n for n in self.machines if self.status_of(n).get("address", {}).get("state") == "announced"), None
            )

        found = self.wait(holder)
        return found, next(name for name in self.machines if name != found)

    def wait_for_steps(self, name, **results):
        self.wait(lambda: self.status_of(name).get("probed", {}).items() >= results.items())

    def wait_until_proven(self):
        """Wait until each gateway passes all steps, and `status` exits with status 0."""
        for name in self.machines:
            self.wait(lambda name=name: set(self.status_of(name).get("probed", {}).values()) == {"passes"})
        self.wait(lambda: self.command("status").exit_code == 0)

    def alarms(self):
        """Return all lines in which gateways have logged a fault or a warning about their machine."""
        lines = (line for name in self.machines for line in self.nodes.log(name).splitlines())
        return [
            line
            for line in lines
            if re.search(r"is unhealthy|WARNING.* vpn-\d: |restored kernel state|the probes", line)
        ]

    def filter_in_switch(self, *rules):
        """Drop packets in the network, as a security group does. No machine can see these rules."""
        chain = "".join(f"{rule}\n" for rule in ("type filter hook forward priority 0", *rules))
        self.router.run("nft", "-f", "-", text=f"flush ruleset\ntable bridge cloud {{\nchain c {{\n{chain}}}\n}}\n")
