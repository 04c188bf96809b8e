// Lets the user choose the time range of the lanes: by dragging, pinching, the wheel, keys and buttons.
// The range is stored in the URL fragment, so that it survives a reload.
const SPAN_MIN_MS = 100;
const DRAG_MIN = 8; // pixels. A shorter drag is a click.
const KEEP_AFTER_MS = 150; // Browsers limit how often the URL may change.

// null shows everything. Otherwise this holds the range's length and end. The end is null if it follows the clock.
let zoom = zoomIn(location.hash), keeping = 0;

function zoomIn(hash) {
  const [, span, to] = hash.match(/^#(\d{1,15})ms(?:-until-(\d{1,15}))?$/) ?? [];
  return span ? { span: Math.max(Number(span), SPAN_MIN_MS), to: to ? Number(to) : null } : null;
}

function showZoom() {
  const all = data.end_ms - data.begin_ms, span = Math.min(zoom?.span ?? all, all);
  view.to = Math.min(Math.max(zoom?.to ?? data.end_ms, data.begin_ms + span), data.end_ms);
  view.from = view.to - span;
  const end = view.to < data.end_ms ? zonedClock(view.to) : "now";
  $("range").textContent = zoom ? `${zonedClock(view.from)} to ${end}` : "Drag across the lanes or pinch to zoom in.";
  const isAtLimit = { "+": span <= SPAN_MIN_MS, "-": !zoom, ArrowLeft: view.from <= data.begin_ms, ArrowRight: view.to >= data.end_ms, 0: !zoom };
  for (const button of $("zoom").querySelectorAll("button")) button.ariaDisabled = String(isAtLimit[button.dataset.key]);
  draw();
}

function look(from, to) {
  const span = Math.round(Math.max(to - from, SPAN_MIN_MS)), end = Math.round(Math.max((from + to + span) / 2, data.begin_ms + span));
  zoom = span >= data.end_ms - data.begin_ms ? null : { span, to: end >= data.end_ms ? null : end };
  clearTimeout(keeping);
  keeping = setTimeout(keepZoom, KEEP_AFTER_MS);
  hideTip();
  showZoom();
}

function keepZoom() {
  const hash = zoom ? `#${zoom.span}ms${zoom.to === null ? "" : "-until-" + zoom.to}` : "";
  history.replaceState(null, "", location.pathname + hash);
}

// Scales the range by `factor`, keeping the time at this share of the width in place.
function stretch(factor, share) {
  const span = view.to - view.from, at = view.from + share * span, next = Math.max(span * factor, SPAN_MIN_MS);
  look(at - share * next, at + (1 - share) * next);
}

function move(share) {
  const by = share * (view.to - view.from);
  look(view.from + by, view.to + by);
}

// Performs the action of a key or its button, and returns whether it has one.
function press(key) {
  const fixed = view.to >= data.end_ms ? 1 : 0.5; // If the current time is in view, keep it in view.
  switch (key) {
    case "+": case "=": stretch(0.5, fixed); return true;
    case "-": stretch(2, fixed); return true;
    case "ArrowLeft": move(-0.25); return true;
    case "ArrowRight": move(0.25); return true;
    case "0": case "Escape": look(data.begin_ms, data.end_ms); return true;
    default: return false;
  }
}

// One pointer selects a range, and two fingers pinch. `clicked` gets everything else.
function watchGestures(clicked) {
  const pointers = new Map(); // where each one is, from the left of the window
  let drag = null;
  const finish = (event) => { pointers.delete(event.pointerId); drag = null; $("selection").hidden = true; };

  lanes_.addEventListener("pointerdown", (event) => {
    if (event.button !== 0) return;
    lanes_.setPointerCapture(event.pointerId);
    pointers.set(event.pointerId, event.clientX);
    drag = pointers.size === 1 ? { x: event.clientX, at: timeAt(event.clientX) } : null;
    $("selection").hidden = true;
  });
  lanes_.addEventListener("pointermove", (event) => {
    if (!pointers.has(event.pointerId)) return;
    const before = pointers.get(event.pointerId), other = [...pointers].find(([id]) => id !== event.pointerId)?.[1];
    pointers.set(event.pointerId, event.clientX);
    if (other !== undefined) {
      stretch(Math.max(Math.abs(before - other), DRAG_MIN) / Math.max(Math.abs(event.clientX - other), DRAG_MIN), shareAt(other));
    } else if (drag) {
      const one = shareAt(drag.x), another = shareAt(event.clientX);
      $("selection").hidden = Math.abs(event.clientX - drag.x) < DRAG_MIN;
      Object.assign($("selection").style, { left: Math.min(one, another) * 100 + "%", width: Math.abs(one - another) * 100 + "%" });
    }
  });
  lanes_.addEventListener("pointerup", (event) => {
    const at = timeAt(event.clientX);
    if (drag && Math.abs(event.clientX - drag.x) >= DRAG_MIN) look(Math.min(drag.at, at), Math.max(drag.at, at));
    else if (drag) clicked(event);
    finish(event);
  });
  lanes_.addEventListener("pointercancel", finish);
}

lanes_.addEventListener("wheel", (event) => { // The wheel alone scrolls the page. Touchpads report a pinch as Ctrl+wheel.
  if (event.ctrlKey || event.metaKey) stretch(Math.exp(Math.min(Math.max(event.deltaY, -50), 50) / 100), shareAt(event.clientX));
  else if (zoom && Math.abs(event.deltaX) > Math.abs(event.deltaY)) move(event.deltaX / lanes_.clientWidth);
  else return;
  event.preventDefault();
}, { passive: false });
for (const part of [$("chart"), $("zoom")]) {
  part.addEventListener("keydown", (event) => { if (!event.ctrlKey && !event.metaKey && !event.altKey && press(event.key)) event.preventDefault(); });
}
$("zoom").addEventListener("click", (event) => press(event.target.dataset.key));
addEventListener("hashchange", () => { zoom = zoomIn(location.hash); showZoom(); });
