"""announce-aws against moto, which models EC2 independently of our own mock.

The server, the program and the tests' own client all run in a namespace without a route out. moto ignores `DryRun` in
`ReplaceRoute`, and `AllowReassignment`, so test_programs.py and test_clouds.py cover those.
"""

import os
import socket
import subprocess
import sys

import boto3
import pytest

from raftstore.testing.waiting import wait_until
from tests.places.apis import Interface, sdk_environment
from tests.places.cloud import give_interface, install_program, recipe_settings, runner

pytestmark = pytest.mark.real_clock

PORT = 8000
SDK = sdk_environment(f"http://127.0.0.1:{PORT}", "dummy") | {"AWS_DEFAULT_REGION": "eu-west-1"}
RANGES = {"DestinationCidrBlock": "10.8.0.0/24", "DestinationIpv6CidrBlock": "fd00:8::/64"}


class Account:
    """Two gateways in one VPC. The holder has the Elastic IP and the routes, and the host is the standby."""

    def __init__(self, host):
        self._host = host
        self._client = host.inside(lambda: boto3.Session().client("ec2", endpoint_url=SDK["AWS_ENDPOINT_URL"]))
        self.vpc = self.new_vpc()
        self.subnet = self.call("create_subnet", VpcId=self.vpc, CidrBlock="10.0.1.0/24")["Subnet"]["SubnetId"]
        self.holder, _ = self._new_interface("10.0.1.11")
        self.standby, interface = self._new_interface("10.0.1.12")
        give_interface(host, interface)
        self.ours, self.foreign = (self.call("allocate_address", Domain="vpc") for _ in range(2))
        self.call("associate_address", AllocationId=self.ours["AllocationId"], NetworkInterfaceId=self.holder)
        self.tables = [self.new_table(self.vpc) for _ in range(2)]
        for table in self.tables:
            for key, clients in RANGES.items():
                self.call("create_route", RouteTableId=table, NetworkInterfaceId=self.holder, **{key: clients})

    def call(self, name, **arguments):
        return self._host.inside(lambda: getattr(self._client, name)(**arguments))

    def new_vpc(self):
        return self.call("create_vpc", CidrBlock="10.0.0.0/16")["Vpc"]["VpcId"]

    def new_table(self, vpc):
        return self.call("create_route_table", VpcId=vpc)["RouteTable"]["RouteTableId"]

    def _new_interface(self, address):
        made = self.call("create_network_interface", SubnetId=self.subnet, PrivateIpAddress=address)["NetworkInterface"]
        return made["NetworkInterfaceId"], Interface(made["MacAddress"], address)

    def add_default_route(self):
        gateway = self.call("create_internet_gateway")["InternetGateway"]["InternetGatewayId"]
        self.call("attach_internet_gateway", InternetGatewayId=gateway, VpcId=self.vpc)
        self.call("create_route", RouteTableId=self.tables[0], DestinationCidrBlock="0.0.0.0/0", GatewayId=gateway)

    def interface_of(self, elastic_ip):
        [found] = self.call("describe_addresses", AllocationIds=[elastic_ip["AllocationId"]])["Addresses"]
        return found.get("NetworkInterfaceId") or None

    def next_hops(self):
        tables = self.call("describe_route_tables", RouteTableIds=self.tables)["RouteTables"]
        return [hop for table in tables for route in table["Routes"] if (hop := route.get("NetworkInterfaceId"))]


@pytest.fixture
def account(stack, bare_host, monkeypatch):
    for name in [name for name in os.environ if name.startswith("AWS_") or name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    for name, value in (SDK | {"MOTO_EC2_LOAD_DEFAULT_AMIS": "false"}).items():
        monkeypatch.setenv(name, value)
    command = [*bare_host.enter, sys.executable, "-m", "moto.server", "--host", "127.0.0.1", "--port", str(PORT)]
    server = stack.enter_context(subprocess.Popen(command))
    stack.callback(server.kill)

    def is_listening():
        assert server.poll() is None
        with bare_host.inside(socket.socket) as probe:
            return probe.connect_ex(("127.0.0.1", PORT)) == 0

    wait_until(is_listening, within_s=120)
    return Account(bare_host)


@pytest.fixture
def run(account, bare_host, tmp_path):
    environment = recipe_settings("AWS") | SDK | {"ENI": account.standby}
    return runner(bare_host, install_program("announce-aws", tmp_path), environment)


def test_the_elastic_ip_and_the_routes_move_only_with_the_right_settings(account, run):
    right = {"address": account.ours["PublicIp"], "ALLOCATION_ID": account.ours["AllocationId"]}
    assert "no route to an internet gateway" in run(".check", **right)
    account.call("associate_route_table", RouteTableId=account.tables[0], SubnetId=account.subnet)
    assert "no route to an internet gateway" in run(".check", **right)  # The routes for RANGES are no way out.
    account.add_default_route()
    assert run(".check", **right) == ""
    assert "set ALLOCATION_ID" in run(".check", address=right["address"])
    for suffix in (".check", ""):
        assert "its own ENI" in run(suffix, **right, ENI=account.holder)
        assert "ALLOCATION_ID is" in run(suffix, **right | {"ALLOCATION_ID": account.foreign["AllocationId"]})
    assert (account.interface_of(account.ours), account.interface_of(account.foreign)) == (account.holder, None)

    pasted = {
        "AWS_DEFAULT_REGION": "'eu-west-1'\r",
        "ENI": f'"{account.standby}" # vpn-2\r',
        "ROUTE_TABLES": ",".join(account.tables),
        "RANGES": '"10.8.0.0 / 24,\u00a0fd00:8::/64"\r',
    }
    assert run(**right, **pasted) == ""
    assert (account.interface_of(account.ours), account.next_hops()) == (account.standby, [account.standby] * 4)


def test_the_check_finds_an_address_or_a_route_that_cannot_move(account, run):
    for address in ("10.0.2.10", "10.0.1.3"):
        assert "not usable in 10.0.1.0/24" in run(".check", address)
    assert f"primary address of {account.holder}" in run(".check", "10.0.1.11")
    assert "its own ENI" in run("", "10.0.1.10", ENI=account.holder)
    assert run("", "10.0.1.10") == ""

    def check(table):
        return run(".check", "10.0.1.10", ROUTE_TABLES=table, RANGES=" ".join(RANGES.values()))

    assert "not in the VPC" in check(account.new_table(account.new_vpc()))
    assert "no route for 10.8.0.0/24" in check(account.new_table(account.vpc))
    assert "source/destination check" in check(account.tables[0])
    unchecked = {"NetworkInterfaceId": account.standby, "SourceDestCheck": {"Value": False}}
    account.call("modify_network_interface_attribute", **unchecked)
    assert check(account.tables[0]) == ""
