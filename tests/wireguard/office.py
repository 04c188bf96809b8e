"""The office of docs/move-in.md with its clients, in network namespaces, and machines that run the page's commands.

    phone, laptop -- home router --+                          +-- vpn-1, which is the old server
    printer -- site ---------------+-- "Internet" -- router --+-- vpn-2
    web ---------------------------+                          +-- witness

Both routers do NAT. The office's forwards WireGuard's port to 10.0.0.10, and knows no way to the clients' addresses.
"""

import re
import shlex
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from raftstore import install
from raftstore.system import error_texts
from raftstore.system.programs import run
from raftstore.testing.child import python_environment
from raftstore.testing.namespace import Namespace
from tests.support.prepared import PreparedProcess

PUBLIC, WEB, PRINTER, ROUTER = "203.0.113.1", "203.0.113.80", "192.168.7.2", "10.0.0.254"
NODES = {"vpn-1": "10.0.0.1", "vpn-2": "10.0.0.2", "witness": "10.0.0.9"}
COMMAND_S = 90
STOP_S = 30  # as in the systemd unit
OFFICE_NAT = f"""
table ip nat {{
  chain in {{ type nat hook prerouting priority -100; ip daddr {PUBLIC} udp dport 51820 dnat to 10.0.0.10; }}
  chain out {{ type nat hook postrouting priority 100; oifname eth0 ip saddr 10.0.0.0/24 masquerade; }}
}}
"""
HOME_NAT = "table ip nat { chain out { type nat hook postrouting priority 100; oifname eth0 masquerade; }; }"
# As a function, the stand-in for resolvconf wins over a real one, which would change this machine's name server.
STAND_INS = f"""
raftstore() {{ {shlex.quote(sys.executable)} -m raftstore "$@"; }}
scp() {{ cp "$@"; }}
resolvconf() {{ [ "$1" != -a ] || cat >/dev/null; }}
export -f resolvconf
"""
# The command line, for commands that look for the installed node. The first argument is the machine's root directory.
BELOW_ROOT = """
import functools, pathlib, sys
from raftstore.cli.main import main
from raftstore.install import lookup
lookup.Machine = functools.partial(lookup.Machine, pathlib.Path(sys.argv.pop(1)))
main()
"""


class Office:
    def __init__(self, stack, directory):
        self.directory = directory
        self.switch = Namespace()
        stack.callback(self.switch.kill)
        for network in ("internet", "office", "home", "site"):
            self.switch.run("ip", "-batch", "-", text=f"link add {network} type bridge\nlink set {network} up")
        self.machines = {}
        stack.callback(lambda: [machine.power_off() for machine in self.machines.values()])

        self.add("router", internet=PUBLIC, office=ROUTER).route(OFFICE_NAT)
        self.add("home", internet="203.0.113.20", home="192.168.1.1").route(HOME_NAT)
        self.add("site", internet="203.0.113.30", site="192.168.7.1").route()
        self.add("phone", home="192.168.1.2", via="192.168.1.1")
        self.add("printer", site=PRINTER, via="192.168.7.1")
        self.add("laptop", home="192.168.1.3", via="192.168.1.1")
        self.add("web", internet=WEB)
        for name, address in (NODES | {"vpn-1": "10.0.0.10"}).items():
            self.add(name, office=address, via=ROUTER)

    def __getitem__(self, name):
        return self.machines[name]

    def add(self, name, via=None, **addresses):
        machine = self.machines[name] = Machine(self, name, addresses, via)
        machine.boot()
        return machine


class Machine:
    """Its files are below `root`. `addresses` is its network configuration, with one card for each network."""

    def __init__(self, office, name, addresses, via):
        self.name = name
        self.addresses = addresses
        self.root = office.directory / name
        self.log = self.root / "node.log"
        self.host = None
        self._office = office
        self._via = via
        self._number = len(office.machines)
        self._boots = 0
        self._enabled = set()
        self._node = None
        for directory in ("root", "etc/wireguard", "etc/systemd/system", "run/systemd/system"):
            (self.root / directory).mkdir(parents=True)

    def boot(self):
        self.host = Namespace()
        self._boots += 1
        self._cwd = self.root / "root"
        lines = ["link set lo up"]
        for card, (network, address) in enumerate(self.addresses.items()):
            mac = f"02:00:00:00:{self._number:02x}:{card:02x}"
            cable = f"link add {self._port(card)} type veth peer name eth{card} address {mac} netns {self.host.pid}"
            plug = f"link set {self._port(card)} master {network} up"
            self._office.switch.run("ip", "-batch", "-", text=f"{cable}\n{plug}")
            lines += [f"address add {address}/24 dev eth{card}", f"link set eth{card} up"]
        lines += [f"route add default via {self._via}"] if self._via else []
        self.host.run("ip", "-batch", "-", text="\n".join(lines))
        for unit in self._enabled:
            self._start(unit)

    @property
    def runs_node(self):
        return self._node is not None and self._node.is_running

    def _port(self, card):
        return f"p{self._number}-{card}-{self._boots}"

    def power_off(self):
        """The cables go first, so that nobody hears a last word. `wireguard-go` ends with its device."""
        if self.host is None or not self.host.is_running:
            return
        for card in range(len(self.addresses)):
            self._office.switch.run("ip", "link", "set", self._port(card), "nomaster")
        if self._node is not None:
            self._node.kill()
        run("ip", "link", "delete", "wg0", within=self.host.enter, ignore=error_texts.NO_DEVICE)
        self.host.kill()

    def route(self, rules=None):
        self.type("echo 1 > /proc/sys/net/ipv4/ip_forward")
        if rules:
            self.host.run("nft", "-f", "-", text=rules)

    def write_wireguard_file(self, text):
        path = self.root / "etc/wireguard/wg0.conf"
        path.touch(0o600)
        path.write_text(text)

    def type(self, text):
        """Run these lines as root would, and return what they print. Each must succeed."""
        printed = ""
        for line in text.replace("\\\n", " ").splitlines():
            line = re.sub(r"(?:root@([\d.]+):|(?<= ))(/etc/|/root/)", self._real_path, line)
            match shlex.split(line, comments=True):
                case []:
                    pass
                case ["cd", path]:
                    self._cwd /= path
                case ["systemctl", *words]:
                    self._systemctl(words)
                case ["raftstore", "install", file, *options]:
                    bundle = install.read_bundle(self._cwd / file)
                    self._as_root(partial(install.install, bundle, start=options != ["--no-start"]))
                case ["raftstore", "uninstall"]:
                    self._as_root(install.uninstall)
                case words if "recover" in words or "--local" in words:
                    program = shlex.join([sys.executable, "-c", BELOW_ROOT, str(self.root)])
                    printed += self._shell(line.replace("raftstore ", f"{program} ", 1))
                case _:
                    printed += self._shell(line)
        return printed

    def _real_path(self, found):
        names = {address: name for name, address in NODES.items()}
        machine = self._office[names[found[1]]] if found[1] else self
        return f"{machine.root}{found[2]}"

    def _shell(self, line):
        command = [*self.host.enter, "bash", "-ec", f"{STAND_INS}cd {shlex.quote(str(self._cwd))}\n{line}"]
        output = self.root / "output"  # A pipe would stay open for as long as a `wireguard-go` runs.
        with output.open("w") as file:
            done = subprocess.run(
                command, stdin=subprocess.DEVNULL, stdout=file, stderr=file, env=python_environment(), timeout=COMMAND_S
            )
        printed = output.read_text()
        output.unlink()
        assert done.returncode == 0, f"{self.name}: {line}\n{printed}"
        return printed

    def _as_root(self, procedure):
        """Call `install` or `uninstall` on this machine. Its systemd runs outside, from where it starts the node."""
        with ThreadPoolExecutor(1) as systemd:
            systemd.submit(int).result()  # A thread stays in the namespaces of the one that starts it.
            machine = install.Machine(
                self.root, run=lambda _program, *words: systemd.submit(self._systemctl, list(words)).result()
            )
            self.host.inside(lambda: procedure(machine=machine, progress=print))

    def _systemctl(self, words):
        match words:
            case ["show", _, unit]:
                enabled = "enabled" if unit in self._enabled else "disabled"
                return f"ActiveState={'activating' if self.runs_node else 'inactive'}\nUnitFileState={enabled}\n"
            case ["daemon-reload"]:
                pass
            case ["enable", unit]:
                self._enabled.add(unit)
            case ["start", *_, unit]:
                self._start(unit)
            case ["stop", *_, unit]:
                self._stop(unit)
            case ["enable", "--now", *_, unit]:
                self._enabled.add(unit)
                self._start(unit)
            case ["disable", "--now", unit]:
                self._enabled.remove(unit)
                self._stop(unit)
            case ["disable", unit]:
                self._enabled.remove(unit)
            case _:
                raise AssertionError(f"there is no stand-in for systemctl {words}")
        return ""

    def _start(self, unit):
        if unit == "wg-quick@wg0":
            self.type("wg-quick up /etc/wireguard/wg0.conf")
            return
        options = ["--config", str(self.root / "etc/raftstore/cluster.conf"), "--node", unit.removeprefix("raftstore@")]
        command = [*self.host.enter, sys.executable, "-m", "raftstore", "run", *options, "--log-level", "debug"]
        self._node = PreparedProcess(command, log=self.log, env=python_environment())

    def _stop(self, unit):
        if unit == "wg-quick@wg0":
            self.type("wg-quick down /etc/wireguard/wg0.conf")
            return
        if self.runs_node:
            self._node.terminate()
            assert self._node.wait(STOP_S) == 0, self.log.read_text()
