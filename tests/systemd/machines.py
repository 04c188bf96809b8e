"""Machines that boot a real systemd under systemd-nspawn, and the switches and plain hosts around them.

Each machine has its own files, processes, network devices and BPF file system. All share the kernel and the clock.
Their disks keep every write, so a power-off here proves nothing about syncs.
"""

import itertools
import os
import signal
import subprocess
import tempfile
from pathlib import Path

from raftstore.system.programs import run
from raftstore.testing.child import ChildProcess
from raftstore.testing.namespace import Namespace
from raftstore.testing.waiting import wait_until

BOOT = Path(__file__).with_name("boot")
CGROUPS = Path("/sys/fs/cgroup")  # tests/systemd/run mounts its own subtree here.
ENVIRONMENT = {"HOME": "/root", "LANG": "C.UTF-8", "PATH": "/usr/local/bin:/usr/sbin:/usr/bin"}
PATIENCE_S = 120  # four times the watchdog timeout
POLL_S = 0.3  # Most checks start a process.
# Commands continue in the previous command's working directory, as in one login session. A boot resets it.
STAY_IN_DIRECTORY = "cd \"$(cat /run/directory 2>/dev/null || echo /root)\"; trap 'pwd >/run/directory' EXIT"


def until(condition, what):
    return wait_until(condition, what, within_s=PATIENCE_S, poll_s=POLL_S)


class Network:
    """Switches, and everything that is plugged into them. It is torn down with `stack`.

    The keyword arguments of a host or a machine are its interfaces, starting with eth0. Each names a switch, and lists
    the interface's addresses with their prefix lengths. `via` is the default router.
    """

    def __init__(self, stack, directory, *switches):
        self.machines = {}
        self.hosts = {}
        self._stack = stack
        self._directory = directory
        self._ports = (f"port{number}" for number in itertools.count())
        self._switches = Namespace()
        stack.callback(self._switches.kill)
        self._switches.ip(*(f"link add {name} up type bridge mcast_snooping 0" for name in switches))

    def __getitem__(self, name):
        return self.machines[name]

    def add_host(self, name, via=None, **cards):
        """Add a host that is only a network namespace."""
        host = self.hosts[name] = Namespace()
        self._stack.callback(host.kill)
        self.plug_in(host, len(self.hosts), cards)
        host.ip("link set lo up")
        for card, addresses in enumerate(cards.values()):
            lines = (f"address add {one} dev eth{card} {'nodad' if ':' in one else ''}" for one in addresses.split())
            host.ip(*lines, f"link set eth{card} up")
        if via:
            host.ip(f"route add default via {via}")
        return host

    def add_machine(self, name, via=None, **cards):
        """Add a machine, initially powered off."""
        machine = self.machines[name] = Machine(self, name, self._directory / name, via, cards)
        self._stack.callback(machine.power_off)
        return machine

    def power_on(self):
        """Boot all machines in parallel."""
        for machine in self.machines.values():
            machine.begin_boot()
        for machine in self.machines.values():
            machine.wait_booted()

    def plug_in(self, host, number, switches):
        """Give the host an interface on each switch, and return the switch ports.

        `number` determines the MAC addresses.
        """
        ports = [next(self._ports) for _ in switches]
        for card, (switch, port) in enumerate(zip(switches, ports, strict=True)):
            far_end = f"name eth{card} address 02:00:00:00:{number:02x}:{card:02x} netns {host.pid}"
            self._switches.ip(f"link add {port} up master {switch} type veth peer {far_end}")
        return ports

    def unplug(self, ports):
        self._switches.ip(*(f"link delete {port}" for port in ports))


class Machine:
    """A Debian system with raftstore, whose interfaces systemd-networkd configures. Its files are under `root`.

    `host` is its network namespace, for sockets. `unit` is the service of the node that has the machine's name.
    """

    def __init__(self, network, name, disk, via, cards):
        self.name = name
        self.unit = f"raftstore@{name}"
        self.root = disk / "root"
        self.host = None
        self._network = network
        self._number = 128 + len(network.machines)  # Lower numbers belong to plain hosts.
        self._switches = list(cards)
        self._console = disk / "console"
        self._ports = []
        self._nspawn = None
        self._cgroup = None
        self._first_process = None

        for directory in (self.root, disk / "upper", disk / "work"):
            directory.mkdir(parents=True)
        layers = f"lowerdir={os.environ['RAFTSTORE_MACHINE_ROOT']},upperdir={disk}/upper,workdir={disk}/work"
        run("mount", "-t", "overlay", "-o", layers, "overlay", str(self.root))
        self.write("/etc/hostname", f"{name}\n")
        for card, addresses in enumerate(cards.values()):
            lines = ["[Match]", f"Name=eth{card}", "[Network]", "IPv6AcceptRA=no"]
            lines += [f"Address={address}" for address in addresses.split()]
            lines += [f"Gateway={via}"] if via and card == 0 else []
            self.write(f"/etc/systemd/network/eth{card}.network", "\n".join(lines) + "\n")

    # --- power and cables
    @property
    def is_on(self):
        return self._first_process is not None

    def power_on(self):
        self.begin_boot()
        self.wait_booted()

    def begin_boot(self):
        """Each boot has a new network stack and a new BPF file system."""
        self.host = Namespace()
        self.plug_in()
        self._cgroup = Path(tempfile.mkdtemp(dir=CGROUPS))
        command = [*self.host.enter, str(BOOT), self.name, str(self.root), str(self._cgroup)]
        self._nspawn = ChildProcess(command, log=self._console)

    def wait_booted(self):
        """Wait until the network is configured. multi-user.target would also wait for the node's majority."""

        def first_process():
            assert self._nspawn.is_running, f"{self.name} does not boot: {self._console.read_text()}"
            processes = self._cgroup / "payload/init.scope/cgroup.procs"
            return processes.exists() and next(filter(_is_first, processes.read_text().split()), None)

        self._first_process = int(until(first_process, f"{self.name} starts systemd"))
        until(lambda: self.succeeds("systemctl is-active ssh"), f"{self.name} boots")
        self.wait_configured()

    def wait_configured(self):
        cards = " ".join(f"--interface eth{card}:routable" for card in range(len(self._switches)))
        self.type(f"/lib/systemd/systemd-networkd-wait-online {cards}")

    def power_off(self):
        """Pull the cables first, so that the kernel cannot notify peers that the processes have exited."""
        if self.host is None:
            return
        self.unplug()
        if self.is_on:
            os.kill(self._first_process, signal.SIGKILL)
        self._nspawn.kill()
        until(lambda: "populated 0" in (self._cgroup / "cgroup.events").read_text(), f"{self.name} is off")
        self.host.kill()
        self.host = self._first_process = None

    def plug_in(self):
        self._ports = self._network.plug_in(self.host, self._number, self._switches)

    def unplug(self):
        """Remove the machine's interfaces."""
        self._network.unplug(self._ports)
        self._ports = []

    # --- files and commands
    def path(self, name):
        """Return the path at which the test can access one of the machine's files."""
        return self.root / name.lstrip("/")

    def write(self, name, text, mode=0o644):
        path = self.path(name)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch(mode)
        path.write_text(text)

    def attempt(self, lines, given=""):
        """Run these lines as root until one fails. The result's `stdout` includes their stderr."""
        enter = ["nsenter", "--target", str(self._first_process), "--all"]
        return subprocess.run(
            [*enter, "bash", "-ec", f"{STAY_IN_DIRECTORY}\n{lines}"],
            input=given,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            env=ENVIRONMENT,
            timeout=PATIENCE_S,
        )

    def type(self, lines, given=""):
        """Return what these lines print. Each must succeed."""
        done = self.attempt(lines, given)
        assert done.returncode == 0, f"{self.name}: {lines}\n{done.stdout}"
        return done.stdout.strip()

    def succeeds(self, lines):
        return self.attempt(lines).returncode == 0

    def start_wg_quick(self, configuration):
        self.write("/etc/wireguard/wg0.conf", configuration, 0o600)
        self.type("systemctl enable --now wg-quick@wg0")

    # --- the node's service
    def of_unit(self, name):
        """Return a property of the service."""
        return self.type(f"systemctl show --value --property {name} {self.unit}")

    def wait_state(self, state):
        until(lambda: self.of_unit("ActiveState") == state, f"{self.unit} is {state}")

    def journal(self):
        """Return everything that the node and systemd have logged for the service."""
        return self.type(f"journalctl --unit {self.unit} --output cat")


def _is_first(pid):
    """Return whether this process is PID 1 in its machine. Its children start in the same cgroup."""
    try:
        status = Path(f"/proc/{pid}/status").read_text()
    except FileNotFoundError, ProcessLookupError:
        return False
    return next(line for line in status.splitlines() if line.startswith("NSpid:")).split()[-1] == "1"
