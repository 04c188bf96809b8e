"""Behind `check-password`, a check can tell a real OpenVPN everything that it could without that script."""

import base64
import socket
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from raftstore.testing.waiting import PATIENCE_S, wait_until
from tests.examples.openvpn_lone import ALICE, FILES, ROOT, Gateway, inline, lone_gateway
from tests.examples.openvpn_rig import SCRIPTS, replaced

pytestmark = pytest.mark.real_clock

CODE = "123456"
LOOK_UP = """
[ -z "$1" ] || password=$(tail -n 1 "$1")
[ "$password" = secret ] || { printf "No such account" >"$auth_failed_reason_file"; exit 1; }
"""
ASK = r"""printf '60\ncrtext\nCR_TEXT:E,R:Your code\n' >"$auth_pending_file"; exit 2"""
JUDGE = f"""if [ "$(base64 -d "$1")" = {CODE} ]; then echo 1; else echo 0; fi >"$auth_control_file" """
# OpenVPN deletes that file as soon as check-password has exited.
OUTLAST = 'for _ in $(seq 50); do ls "${auth_control_file%/*}"/*apf* >/dev/null 2>&1 || break; sleep 0.01; done\n'
UNTIL_RESUMED = 'while ls "${auth_control_file%/*}"/*apf* >/dev/null 2>&1; do sleep 0.01; done\n'
QUESTION, ADMITTED, REFUSED = "CR_TEXT", "Sequence Completed", "AUTH_FAILED"


@pytest.fixture
def gateway() -> Iterator[Gateway]:
    with lone_gateway() as gateway:
        yield gateway


def start(
    gateway: Gateway, check: str, *, via="via-file", answer="bin/judge", wait_s=PATIENCE_S, rest=0, more=""
) -> None:
    limits = {
        "ASK_MAX_S=5": f"ASK_MAX_S={wait_s}",
        "REST_RATIO=1": f"REST_RATIO={rest}",
        "OWED_MAX_S=2": "OWED_MAX_S=0",
    }
    wrapper = replaced((SCRIPTS / "check-password").read_text(), limits)
    for name, code in {"check-password": wrapper, "check": check, "judge": JUDGE, "library": ASK}.items():
        gateway.replace_program(name, code)
    (gateway.directory / "tmp").mkdir()
    (gateway.directory / "tmp").chmod(0o1777)
    gateway.directory.chmod(0o755)
    gateway.start(
        f"{FILES}verb 3\nduplicate-cn\nscript-security 3\nsetenv PATH /usr/bin:/bin\ntmp-dir HERE/tmp\n{more}\n"
        f'auth-user-pass-verify "bin/check-password bin/check" {via}\nclient-crresponse "{answer}"\n'
    )


class App:
    """A client's user interface."""

    def __init__(self, management: socket.socket) -> None:
        self._management = management
        self._lines = management.makefile()

    def next_event(self) -> str:
        return next(line for line in self._lines if any(event in line for event in (QUESTION, ADMITTED, REFUSED)))

    def answer(self, code: str = CODE) -> str:
        """Answer the question, and return what happens then."""
        while QUESTION not in (event := self.next_event()):
            assert f"{REFUSED},TEMP" in event or "Received control message: " not in event
        self._management.sendall(b"cr-response %s\n" % base64.b64encode(code.encode()))
        while QUESTION in (event := self.next_event()):
            pass  # The log repeats it.
        return event


@contextmanager
def logging_in(gateway: Gateway, password: str = "secret") -> Iterator[App]:
    path = gateway.directory / f"app-{len(gateway.host.processes)}"
    lines = f"verb 3\nauth-user-pass password\nsetenv IV_SSO crtext\nmanagement {path} unix\nmanagement-hold\n"
    gateway.start_client(inline(ca=ROOT.pem, cert=ALICE.pem, key=ALICE.key_pem) + lines, password)
    with socket.socket(socket.AF_UNIX) as management:
        wait_until(lambda: management.connect_ex(str(path)) == 0)
        management.settimeout(PATIENCE_S)
        management.sendall(b"log on\nhold off\nhold release\n")
        yield App(management)
    gateway.host.processes[-1].kill()


def server_log(gateway: Gateway) -> str:
    return (gateway.directory / "server.log").read_text()


@pytest.mark.parametrize("via", ["via-file", "via-env"])
@pytest.mark.parametrize("answer", ["bin/judge", "bin/check-password bin/judge"])
def test_the_answer_to_a_question_decides(gateway: Gateway, via: str, answer: str) -> None:
    start(gateway, LOOK_UP + OUTLAST + ASK, via=via, answer=answer)
    for code, outcome in ((CODE, ADMITTED), ("000000", REFUSED)):
        with logging_in(gateway) as app:
            assert outcome in app.answer(code)
    assert "check-password:" not in server_log(gateway)


@pytest.mark.parametrize("more", ["", "user nobody\npersist-key"], ids=["root", "unprivileged"])
def test_a_check_that_hides_its_question_costs_one_more_attempt(gateway: Gateway, more: str) -> None:
    first_time = f'if mkdir "${{auth_control_file%/*}}/first"; then {UNTIL_RESUMED} fi\n'
    start(gateway, f"{LOOK_UP}{first_time}{OUTLAST}. bin/library", more=more)
    for _ in range(2):
        with logging_in(gateway) as app:
            assert ADMITTED in app.answer()
    assert server_log(gateway).count("a client must log in again") == 1
    assert not list(gateway.directory.glob("tmp/*apf*"))


def test_a_question_that_comes_too_late_is_explained(gateway: Gateway) -> None:
    start(gateway, UNTIL_RESUMED + ASK, wait_s=0.1)
    with logging_in(gateway) as app:
        assert f"{REFUSED},The password check took too long" in app.next_event()
    assert "has asked its question after more than 0.1 s" in server_log(gateway)


def test_a_slow_check_that_could_have_asked_still_admits_its_client(gateway: Gateway) -> None:
    start(gateway, f"{UNTIL_RESUMED}exit 0\n{ASK}", wait_s=0.1)
    with logging_in(gateway) as app:
        assert ADMITTED in app.next_event()


@pytest.mark.parametrize("check", [UNTIL_RESUMED + LOOK_UP, LOOK_UP + ASK], ids=["in the background", "awaited"])
@pytest.mark.parametrize("via", ["via-file", "via-env"])
def test_a_client_hears_why_it_is_refused(gateway: Gateway, check: str, via: str) -> None:
    start(gateway, check, via=via)
    with logging_in(gateway, "wrong") as app:
        assert f"{REFUSED},No such account" in app.next_event()


def test_a_wrong_password_leaves_no_verdict_for_an_answer_to_overwrite(gateway: Gateway) -> None:
    start(gateway, OUTLAST + LOOK_UP + ASK)
    with logging_in(gateway, "wrong") as app:
        assert REFUSED in app.next_event()
    assert "authentication deferred" not in server_log(gateway)


def test_openvpn_serves_its_clients_between_two_waits(gateway: Gateway) -> None:
    first_time = 'mkdir "${auth_control_file%/*}/first" && sleep 0.1 && exit 0\n'
    start(gateway, f"{first_time}{UNTIL_RESUMED}{ASK}", wait_s=1, rest=1_000_000)
    for outcome in (ADMITTED, f"{REFUSED},TEMP"):
        with logging_in(gateway) as app:
            assert outcome in app.next_event()


def test_a_client_that_has_met_a_rest_gets_its_question_later(gateway: Gateway) -> None:
    start(gateway, OUTLAST + ASK, rest=2)
    for _ in range(2):
        with logging_in(gateway) as app:
            assert ADMITTED in app.answer()


def test_a_password_cannot_make_openvpn_wait(gateway: Gateway) -> None:
    start(gateway, UNTIL_RESUMED, wait_s=10 * PATIENCE_S)
    with logging_in(gateway, "auth_pending_file") as app:
        assert ADMITTED in app.next_event()
