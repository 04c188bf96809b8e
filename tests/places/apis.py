"""Mocks of the few calls that the announce programs make, with the providers' documented lag, locks and errors."""

import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl

AWS_LAG_S = 1.2  # from the answer until packets arrive
HETZNER_ACTION_S = 1.5


class MockApi:
    """Listens on a host. `answer` returns the status, the content type and the body."""

    def __init__(self, stack, host, address):
        self.calls = []
        self.is_hanging = False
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


class Ec2(MockApi):
    """`apply` gets the name of a change, what moves, and the interface. A gateway's key is named after it."""

    def __init__(self, stack, host, address, apply):
        super().__init__(stack, host, address)
        self._apply = apply
        self.expired = set()  # keys
        self.forbidden = set()  # actions
        self.associated = None  # the interface with the Elastic IP

    def environment(self, key):
        """The SDK gets everything that it would otherwise ask the metadata service for, and may not ask."""
        return {
            "AWS_ENDPOINT_URL": self.url,
            "AWS_ACCESS_KEY_ID": key,
            "AWS_SECRET_ACCESS_KEY": "dummy",
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_CONFIG_FILE": "/dev/null",
            "AWS_SHARED_CREDENTIALS_FILE": "/dev/null",
        }

    def answer(self, _method, _path, authorization, body):
        form = dict(parse_qsl(body))
        action, interface = form["Action"], form.get("NetworkInterfaceId")
        if any(f"Credential={key}/" in authorization for key in self.expired):
            return self._error(401, "AuthFailure")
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
            case {"Action": "DescribeAddresses"}:
                holder = f"<networkInterfaceId>{self.associated}</networkInterfaceId>" if self.associated else ""
                result = f"<addressesSet><item>{holder}</item></addressesSet>"
            case {"Action": "DescribeNetworkInterfaces"}:
                result = "<networkInterfaceSet/>"
            case _:
                return self._error(400, "InvalidParameterValue")
        return 200, "text/xml", f"<{action}Response>{result}</{action}Response>"

    def _error(self, status, code):
        error = f"<Error><Code>{code}</Code><Message>refused</Message></Error>"
        return status, "text/xml", f"<Response><Errors>{error}</Errors></Response>"


class Hetzner(MockApi):
    """One Floating IP, with the id 7, and the servers 1 and 2. `apply` gets the server to which it has moved."""

    def __init__(self, stack, host, address, apply):
        super().__init__(stack, host, address)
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
        status, result = self._decide(method, path.split("/")[2:], authorization, body and json.loads(body))
        self.calls.append((method, status))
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
            case "GET", ["servers", "1" | "2"], _:
                return 200, {"server": {}}
            case "GET", ["actions", number], _:
                return 200, {"action": self._actions[int(number)]}
            case "GET" | "PUT", ["floating_ips", "7"], _ if not body:
                return 200, {"floating_ip": {"server": self.server}}
            case "POST", ["floating_ips", "7", "actions", "assign"], {"server": 1 | 2 as server}:
                if server == self.server:
                    return 422, "floating_ip_assigned"
                return 201, {"action": self.start_action(server)}
        return 404, "not_found"
