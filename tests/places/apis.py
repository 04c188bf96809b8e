"""Mocks of the few calls that the announce programs make, with the providers' documented lag, locks and errors."""

import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from ipaddress import ip_network
from typing import NamedTuple
from urllib.parse import parse_qsl

AWS_LAG_S = 1.2  # from the answer until packets arrive
HETZNER_ACTION_S = 1.5
PUBLIC = "203.0.113.10"


class Interface(NamedTuple):
    mac: str
    address: str


def xml(**fields):
    return "".join(f"<{name}>{value}</{name}>" for name, value in fields.items())


class MockApi:
    """Listens on a host. `answer` returns the status, the content type and the body."""

    def __init__(self, stack, host, address):
        self.calls = []
        self.is_hanging = False
        self.lost = {}  # by the end of a path: its next request takes effect, and gets "silence" or a "close"
        self._closing = threading.Event()
        self._timers = []
        api = self

        class Handler(BaseHTTPRequestHandler):
            def respond(self):
                body = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
                if api.is_hanging:
                    api._closing.wait()
                    return
                status, kind, text = api.answer(self.command, self.path, self.headers["Authorization"], body)
                loss = api.lost.pop(self.path.rpartition("/")[2], None)
                if loss == "silence":
                    api._closing.wait()
                if loss or api._closing.is_set():
                    return
                self.send_response(status)
                self.send_header("Content-Type", kind)
                self.end_headers()
                self.wfile.write(text.encode())

            do_GET = do_POST = do_PUT = respond  # noqa: N815

            def log_message(self, *_):
                pass

        class Server(ThreadingHTTPServer):
            def server_bind(self):
                self.socket.bind(self.server_address)  # The base class would also look up a host name.

        self._server = host.inside(lambda: Server((address, 8000), Handler))
        self.url = f"http://{address}:8000"
        threading.Thread(target=self._server.serve_forever, daemon=True).start()
        stack.callback(self._close)

    def later(self, seconds, function, *arguments):
        self._timers.append(timer := threading.Timer(seconds, function, arguments))
        timer.start()

    def _close(self):
        self._closing.set()
        self._server.shutdown()
        self._server.server_close()
        for timer in self._timers:
            timer.cancel()
            timer.join()


def sdk_environment(url, key):
    """The SDK gets everything that it would otherwise ask the metadata service for, and may not ask."""
    return {
        "AWS_ENDPOINT_URL": url,
        "AWS_ACCESS_KEY_ID": key,
        "AWS_SECRET_ACCESS_KEY": "dummy",
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_CONFIG_FILE": "/dev/null",
        "AWS_SHARED_CREDENTIALS_FILE": "/dev/null",
    }


class Ec2(MockApi):
    """`apply` gets the name of a change, what moves, and the interface's id. `interfaces` are keyed by those ids."""

    def __init__(self, stack, host, address, apply, interfaces):
        super().__init__(stack, host, address)
        self._interfaces = interfaces
        self._apply = apply
        self.expired = set()  # keys
        self.forbidden = set()  # actions
        self.default_route = {"gatewayId": "igw-1"}
        self.silent = set()  # actions that get no answer
        self.elastic_ip = PUBLIC
        self.associated = None  # the interface with the Elastic IP

    def environment(self, key):
        return sdk_environment(self.url, key)

    def answer(self, _method, _path, authorization, body):
        form = dict(parse_qsl(body))
        action, interface = form["Action"], form.get("NetworkInterfaceId")
        if any(f"Credential={key}/" in authorization for key in self.expired):
            return self._error(401, "AuthFailure")
        if action in self.silent:
            self._closing.wait()
        if action in self.forbidden:
            return self._error(403, "UnauthorizedOperation")
        if form.get("DryRun") == "true":
            return self._error(412, "DryRunOperation")
        self.calls.append(action)
        result = ""
        match form:
            case {"Action": "AssignPrivateIpAddresses", "AllowReassignment": "true", "PrivateIpAddress.1": moved}:
                self.later(AWS_LAG_S, self._apply, action, moved, interface)
            case {"Action": "AssociateAddress", "AllowReassociation": "true", "AllocationId": moved}:
                self.associated = interface
                self.later(AWS_LAG_S, self._apply, action, moved, interface)
            case {"Action": "ReplaceRoute", "RouteTableId": _, "DestinationCidrBlock": moved}:
                self.later(AWS_LAG_S, self._apply, action, moved, interface)
            case {"Action": "ReplaceRoute", "RouteTableId": _, "DestinationIpv6CidrBlock": _}:
                pass
            case {"Action": "DescribeAddresses"}:
                result = xml(addressesSet=xml(item=xml(publicIp=self.elastic_ip) + self._describe(self.associated)))
            case {"Action": "DescribeNetworkInterfaces", "NetworkInterfaceId.1": wanted}:
                result = xml(networkInterfaceSet=xml(item=self._describe(wanted)))
            case {"Action": "DescribeNetworkInterfaces"}:
                result = xml(networkInterfaceSet="")
            case {"Action": "DescribeSubnets", "SubnetId.1": subnet}:
                result = xml(subnetSet=xml(item=xml(cidrBlock=subnet)))
            case {"Action": "DescribeRouteTables"}:
                routes = xml(item=xml(destinationCidrBlock="0.0.0.0/0", **self.default_route))
                routes += xml(item=xml(destinationCidrBlock="10.8.0.0/24"))
                result = xml(routeTableSet=xml(item=xml(vpcId="vpc-1", routeSet=routes)))
            case _:
                return self._error(400, "InvalidParameterValue")
        return 200, "text/xml", f"<{action}Response>{result}</{action}Response>"

    def _describe(self, interface_id):
        """A subnet's id is its range."""
        if interface_id is None:
            return ""
        mac, address = self._interfaces[interface_id]
        place = xml(vpcId="vpc-1", subnetId=ip_network(f"{address}/24", strict=False), sourceDestCheck="false")
        return xml(networkInterfaceId=interface_id, macAddress=mac, privateIpAddress=address) + place

    def _error(self, status, code):
        error = f"<Error><Code>{code}</Code><Message>refused</Message></Error>"
        return status, "text/xml", f"<Response><Errors>{error}</Errors></Response>"


class Hetzner(MockApi):
    """One Floating IP, with the id 7, and the servers 1 and 2. `apply` gets the server to which it has moved."""

    def __init__(self, stack, host, address, apply):
        super().__init__(stack, host, address)
        zone = {"network_zone": "eu-central"}
        self.floating_ip = {"ip": PUBLIC, "type": "ipv4", "blocked": False, "home_location": zone}
        self.servers = {
            number: {
                "name": f"vpn-{number}",
                "public_net": {"ipv4": {"ip": f"203.0.113.2{number}"}, "ipv6": None},
                "private_net": [{"ip": f"10.0.1.1{number}", "mac_address": f"86:00:00:00:00:0{number}"}],
                "location": zone,
            }
            for number in (1, 2)
        }
        self.troubles = {"GET": [], "POST": [], "PUT": []}  # the next answers: a status, and a code unless it is bare
        self._apply = apply
        self._actions = []
        self.server = None
        self.action_error = None

    def environment(self, server, token_file):
        return {"HCLOUD_ENDPOINT": f"{self.url}/v1", "HCLOUD_TOKEN_FILE": str(token_file), "SERVER_ID": str(server)}

    def start_action(self, server):
        """The address is locked until the action has finished."""
        action = {"id": len(self._actions), "status": "running", "error": None}
        self._actions.append(action)

        def finish():
            if self.action_error is None:
                self._apply(server)
                self.server = server
            action.update(status="error" if self.action_error else "success", error=self.action_error)

        self.later(HETZNER_ACTION_S, finish)
        return action

    def answer(self, method, path, authorization, body):
        if self.troubles[method]:
            status, result = self.troubles[method].pop(0)
        else:
            status, result = self._decide(method, path.split("/")[2:], authorization, body and json.loads(body))
        self.calls.append((method, status))
        if result is None:
            return status, "text/html", "<h1>Sorry</h1>"
        text = {"error": {"code": result, "message": "refused"}} if status >= 400 else result
        return status, "application/json", json.dumps(text)

    def _decide(self, method, path, authorization, body):
        if authorization not in ("Bearer dummy", "Bearer readonly"):
            return 401, "unauthorized"
        if method != "GET" and authorization == "Bearer readonly":
            return 401, "token_readonly"
        if method != "GET" and any(action["status"] == "running" for action in self._actions):
            return 423, "locked"
        match method, path, body:
            case "GET", ["servers", "1" | "2" as number], _:
                return 200, {"server": self.servers[int(number)]}
            case "GET", ["actions", number], _:
                return 200, {"action": self._actions[int(number)]}
            case "GET" | "PUT", ["floating_ips", "7"], _ if not body:
                return 200, {"floating_ip": self.floating_ip | {"server": self.server}}
            case "POST", ["floating_ips", "7", "actions", "assign"], {"server": 1 | 2 as server}:
                if server == self.server:
                    return 422, "floating_ip_assigned"
                return 201, {"action": self.start_action(server)}
        return 404, "not_found"
