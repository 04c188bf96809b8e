"""Tests of the pages in a real browser, with mouse and keyboard. The browser must not report any error."""

from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import pytest

from jepsen_like.checkers import dual_owner
from jepsen_like.report import plots, write_report
from tests.jepsen_like.runs_on_disk import history, stopped_simulation, two_owners, write_run
from tests.support import browser as browsers
from tests.support.browser import Browser

pytestmark = [pytest.mark.real_clock, pytest.mark.skipif(browsers.path() is None, reason=browsers.MISSING)]

ON_SCREEN = """
(() => {
  const seen = new Set(), canvas = document.getElementById("lanes");
  const pixels = new Uint32Array(canvas.getContext("2d").getImageData(0, 0, canvas.width, canvas.height).data.buffer);
  for (let place = 0; place < pixels.length; place += 11) seen.add(pixels[place]);
  return seen.size;
})()
"""


@pytest.fixture(scope="module")
def page() -> Iterator[Browser]:
    with browsers.browser() as found:
        yield found


@pytest.fixture(scope="module")
def big(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A run with 10,000 operations in 200 sessions. It has no plots, because only its lanes are tested."""
    run = write_run(tmp_path_factory.mktemp("big") / "run", history(7, ops=10_000, sessions=200))
    with patch.dict(plots.PLOTS, clear=True):
        write_report(run)
    return run


@pytest.fixture(scope="module")
def failed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A run in which two nodes acted for one session."""
    events = two_owners()
    verdict = dual_owner.check(events, {}).as_dict()
    results = {"valid": False, "checkers": {"dual_owner": verdict}}
    run = write_run(tmp_path_factory.mktemp("failed") / "run", events, results)
    write_report(run)
    return run


def in_sight(page: Browser) -> bool:
    """Whether the canvas covers the whole box in which the lanes scroll, so that no part of it is blank."""
    return bool(
        page.ask(
            "(() => { const box = document.getElementById('scroll').getBoundingClientRect(); "
            "const canvas = lanes_.getBoundingClientRect(); "
            "return Math.abs(canvas.top - box.top) < 1 && Math.abs(canvas.bottom - box.bottom) < 1; })()"
        )
    )


def opened(page: Browser, run: Path, name: str = "ownership.html") -> None:
    page.problems.clear()
    page.open("about:blank")
    page.open(f"file://{run}/{name}")
    page.frames()


def page_target(page: Browser, run: Path, lane: int) -> tuple[str, float]:
    """A session far down the page, and the second at which a client asked for one of its operations."""
    opened(page, run)
    session, at_us = page.ask(f"[data.lanes[{lane}].id, data.lanes[{lane}].ops[10][OP.at]]")
    return str(session), at_us / 1e6


def detail(page: Browser) -> str:
    return str(page.ask("document.getElementById('detail').textContent"))


def test_ten_thousand_ops_are_drawn(page: Browser, big: Path) -> None:
    """Every session has a lane, the canvas is not blank, and the console is empty."""
    opened(page, big)
    assert page.ask("document.querySelectorAll('button.lane').length") == 200
    assert page.ask(ON_SCREEN) > 10
    assert page.problems == []


def test_only_what_fits_on_the_screen_is_drawn(page: Browser, big: Path) -> None:
    """That keeps scrolling and zooming fast, however many sessions there are."""
    opened(page, big)
    assert page.ask("lanes_.height / devicePixelRatio") <= page.ask("innerHeight") < page.ask("200 * LANE")


def test_lanes_are_drawn_wherever_the_reader_scrolls(page: Browser, big: Path) -> None:
    """The canvas is visible down to the last session, and each lane is beside the name of its session."""
    opened(page, big)
    for share in (0, 0.5, 1):
        page.ask(
            f"document.getElementById('scroll').scrollTop = {share} * document.getElementById('scroll').scrollHeight"
        )
        page.frames()
        assert in_sight(page)
        assert page.ask(ON_SCREEN) > 10
    x, y, name = page.ask(
        "(() => { const button = [...document.querySelectorAll('button.lane')].at(-1); "
        "const name = button.getBoundingClientRect(), canvas = lanes_.getBoundingClientRect(); "
        "return [canvas.left + canvas.width / 2, name.top + name.height / 2, button.title]; })()"
    )
    page.mouse("mouseMoved", x, y)
    page.frames()
    assert str(page.ask("document.getElementById('tip').textContent")).startswith(f"{name} at ")


def test_hovering_over_a_lane_shows_what_was_there(page: Browser, big: Path) -> None:
    """A tooltip shows the session, its owner with epoch and version, and the time."""
    opened(page, big)
    x, y = page.ask(
        "(() => { const box = lanes_.getBoundingClientRect(), row = visible[2].own.at(-1); "
        "const at = (row[OWN.from] + row[OWN.to]) / 2; "
        "return [box.left + at / data.end * box.width, box.top + 2 * LANE + 8]; })()"
    )
    page.mouse("mouseMoved", x, y)
    page.frames()
    tip = str(page.ask("document.getElementById('tip').textContent"))
    assert tip.startswith("s2 at ") and "owner n" in tip and "epoch" in tip
    assert page.ask("getComputedStyle(document.getElementById('tip')).display") == "block"


def test_every_mark_can_be_hovered_over(page: Browser, big: Path) -> None:
    """Hovering over a refusal shows its reason."""
    opened(page, big)
    x, y = page.ask(
        "(() => { const box = lanes_.getBoundingClientRect(); "
        "const op = visible[1].ops.find((each) => each[OP.outcome] === 1); "
        "return [box.left + op[OP.at] / data.end * box.width, box.top + LANE + 25]; })()"
    )
    page.mouse("mouseMoved", x, y)
    page.frames()
    assert "VERSION_MISMATCH" in str(page.ask("document.getElementById('tip').textContent"))


def test_keys_navigate_sessions_and_their_events(page: Browser, big: Path) -> None:
    """There is a single tab stop. Arrow keys select a session and an event, and screen readers announce them."""
    opened(page, big)
    assert page.ask("document.querySelectorAll('button.lane[tabindex=\"0\"]').length") == 1
    page.ask("document.querySelector('button.lane[tabindex=\"0\"]').focus()")
    page.key("ArrowDown")
    assert detail(page).startswith("session s1, ")
    page.key("ArrowRight")
    first = detail(page)
    assert first.startswith("session s1, 1 of ") and "asked" in first
    page.key("ArrowRight")
    assert detail(page).startswith("session s1, 2 of ")
    assert page.ask("document.querySelectorAll('button.lane[tabindex=\"0\"]').length") == 1
    assert page.ask("document.getElementById('detail').getAttribute('aria-live')") == "polite"


def test_zoom_and_pan_by_keys_buttons_wheel_and_dragging(page: Browser, big: Path) -> None:
    """Each of them changes the visible time, which never goes beyond the run."""
    opened(page, big)
    span = "view.to - view.from"
    whole = page.ask("data.end")
    assert page.ask(span) == whole
    page.key("+")
    assert page.ask(span) == pytest.approx(whole / 2)
    page.ask("document.getElementById('zoom-in').click()")
    assert page.ask(span) == pytest.approx(whole / 4)
    page.wheel(700, 400, -100, modifiers=2)
    assert page.ask(span) < whole / 4
    before = page.ask("view.from")
    for kind, x in (("mousePressed", 900), ("mouseMoved", 800), ("mouseMoved", 700), ("mouseReleased", 700)):
        page.mouse(kind, x, 400, button="left", buttons=0 if kind == "mouseReleased" else 1, clickCount=1)
    assert page.ask("view.from") > before
    for _ in range(40):
        page.key("ArrowRight", modifiers=8)
    assert page.ask("view.to") == pytest.approx(whole)
    page.key("0")
    assert page.ask("[view.from, view.to]") == [0, whole]


def test_filters_keep_only_what_matches(page: Browser, big: Path) -> None:
    """Filters use a part of the session's id, the node or the outcome. The page says how many sessions are left."""
    opened(page, big)
    shown = "document.querySelectorAll('button.lane:not([hidden])').length"
    page.ask(
        "(() => { const box = document.getElementById('find'); box.value = 's19'; "
        "box.dispatchEvent(new Event('input')); })()"
    )
    assert page.ask(shown) == 11  # s19, s190 to s199
    assert page.ask("document.getElementById('shown').textContent") == "11 of 200 sessions"
    marks = "data.lanes[0].ops.filter(isMarked).length"
    before = page.ask(marks)
    page.ask("document.querySelectorAll('#marks input')[2].click()")
    assert 0 < page.ask(marks) < before
    page.ask("document.querySelectorAll('#nodes input').forEach((box) => box.click())")
    assert page.ask(marks) == 0 and page.ask(shown) == 0
    assert page.ask("document.getElementById('none').hidden") is False
    assert page.problems == []


def test_sessions_outside_the_visible_time_can_be_hidden(page: Browser, big: Path) -> None:
    """After zooming in, only the few sessions with activity in that range are of interest."""
    opened(page, big)
    shown = "document.querySelectorAll('button.lane:not([hidden])').length"
    page.ask("look(data.lanes[3].ops[5][OP.at] - 100, data.lanes[3].ops[5][OP.at] + 5000)")
    page.ask("document.querySelectorAll('#sessions input')[2].click()")
    assert 1 <= page.ask(shown) <= 8 and page.ask("visible.includes(data.lanes[3])") is True
    page.ask("document.querySelectorAll('#sessions input')[2].click()")
    assert page.ask(shown) == 200


def test_two_owners_are_highlighted(page: Browser, failed: Path) -> None:
    """They are shown at the top of the page, next to the session and on its lane. A key jumps to them."""
    opened(page, failed)
    assert "two owners: 1 anomaly" in str(page.ask("document.getElementById('count').textContent"))
    assert page.ask("document.querySelector('button.lane .flag').textContent") == "2 owners"
    assert page.ask("document.getElementById('verdict').textContent") == "FAIL"
    page.key("n")
    assert "TWO OWNERS" in detail(page) and detail(page).startswith("session s1, ")
    page.frames()
    red = page.ask(
        "(() => { const lane = visible.findIndex((each) => each.id === 's1'); const box = "
        "lanes_.getContext('2d').getImageData(0, lane * LANE, lanes_.width, LANE).data; let count = 0; "
        "for (let i = 0; i < box.length; i += 4) if (box[i] > 200 && box[i + 1] < 60 && box[i + 2] < 80) "
        "count++; return count; })()"
    )
    assert red > 300
    assert page.problems == []


@pytest.mark.usefixtures("no_pictures")
@pytest.mark.parametrize(
    ("kind", "said", "lane"),
    [
        ("dual_owner", "s1 is owned by n3 (epoch 4) and n2 (epoch 5) at 4550275178", "s1"),
        ("two_gateways", "s1 is carried by n3/1 (epoch 4) and n2/2 (5) at 4550275178", "s1"),
        ("two_gateways", "10.0.0.7 is served by n3 and n2 at 4550275178", "10.0.0.7"),
    ],
)
def test_both_owners_of_a_simulation_are_drawn(page: Browser, tmp_path: Path, kind: str, said: str, lane: str) -> None:
    """The run ends at that instant, so they are drawn past its end, each in the color of its node."""
    write_report(run := stopped_simulation(tmp_path / "run", said, kind))
    opened(page, run)
    assert detail(page).startswith(f"session {lane}, ")
    assert "TWO OWNERS" in detail(page) and "at 4.550275 s" in detail(page)
    pixels = page.ask(
        "(() => { const left = Math.ceil(lanes_.width * lasts / data.end), top = visible.indexOf(view.lane) * LANE; "
        "const box = lanes_.getContext('2d').getImageData(left, top, lanes_.width - left, LANE).data, count = {}; "
        "for (let i = 0; i < box.length; i += 4) { "
        "const colour = '#' + box.slice(i, i + 3).reduce((all, one) => all + one.toString(16).padStart(2, '0'), ''); "
        "count[colour] = (count[colour] || 0) + 1; } return FILLS.slice(0, 3).map((fill) => count[fill] || 0); })()"
    )
    assert pixels[0] == 0 and min(pixels[1:]) > 500
    assert page.problems == []


def test_a_link_leads_to_its_moment(page: Browser, failed: Path) -> None:
    """An error on the verdict page links to its session and time."""
    opened(page, failed, "index.html")
    assert page.ask("document.getElementById('verdict').textContent") == "FAIL"
    assert page.ask("[...document.images].every((image) => image.complete && image.naturalWidth > 0)")
    link = str(page.ask("document.querySelector('.errors a').getAttribute('href')"))
    assert page.problems == []
    opened(page, failed, link)
    assert page.ask("view.lane.id") == "s1" and "TWO OWNERS" in detail(page)
    assert page.problems == []


def test_a_link_to_one_of_many_sessions_shows_its_lane(page: Browser, big: Path) -> None:
    """The linked lane is scrolled into view, and something is drawn on it."""
    session, seconds = page_target(page, big, 150)
    opened(page, big, f"ownership.html#t={seconds}&session={session}")
    page.frames()
    assert page.ask("view.lane.id") == session
    assert in_sight(page)
    drawn = page.ask(
        "(() => { const top = visible.indexOf(view.lane) * LANE - view.scroll; "
        "if (top < 0 || top + LANE > document.getElementById('scroll').clientHeight) return 0; "
        "const lane = lanes_.getContext('2d').getImageData(0, top, lanes_.width, LANE).data; "
        "return new Set(new Uint32Array(lane.buffer)).size; })()"
    )
    assert drawn > 5


@pytest.mark.parametrize("is_dark", [False, True])
def test_colors_follow_the_readers_choice(page: Browser, failed: Path, is_dark: bool) -> None:
    """Both pages and the canvas can be dark on light or light on dark."""
    page.dark(is_dark)
    for name in ("ownership.html", "index.html"):
        opened(page, failed, name)
        paper = page.ask("getComputedStyle(document.body).backgroundColor.match(/\\d+/g).map(Number)[0]")
        ink = page.ask("getComputedStyle(document.body).color.match(/\\d+/g).map(Number)[0]")
        assert (paper < 60 and ink > 200) if is_dark else (paper > 200 and ink < 60)
    page.dark(False)


def test_an_empty_run_still_draws(page: Browser, tmp_path: Path) -> None:
    """The page has no lanes and no error, and says what is missing."""
    write_report(tmp_path)
    opened(page, tmp_path)
    assert page.ask("document.getElementById('none').hidden") is False
    assert "history.jsonl is missing" in str(page.ask("document.getElementById('notes').textContent"))
    assert page.problems == []
