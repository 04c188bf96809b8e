// Draws the axis and the lanes of the operator's page using lanes.js, and shows a tooltip for the pointer.
const COLOURS_OF_GATEWAYS = 6; // More would be hard to tell apart. Further gateways reuse them, and differ by their tags.
const STEPS_S = [0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600];
const GAP = { from: 0, to: 1, node: 2 };
const GAP_WIDTH_MIN = 4; // pixels, so that even the shortest gap is visible
const MARK_WIDTH = 13;
const MARK_SHIFT_MAX = 40; // how far a mark may shift to make room. Zooming in shows those that did not fit.
const AXIS_ROW = 18;
const HATCHES = [];
const isDark = matchMedia("(prefers-color-scheme: dark)");

let FILLS, INKS, BANDS;
let data = { begin_ms: 0, end_ms: 1, lanes: [], faults: [], outages: [], nodes: [], tags: [], states: [] }, visible = [];
const view = { from: 0, to: 1, scroll: 0 }, wanted = { nodes: [], kinds: [true] };

function setPast(past) {
  data = { ...past, tags: tagsOf(past.nodes), faults: past.without_majority.map(([from, to]) => [0, from, to]) };
  visible = data.lanes;
  wanted.nodes = data.nodes.map(() => true);
}

// The shortest names for the nodes: their trailing numbers if those are unique, and otherwise letters.
function tagsOf(nodes) {
  const numbers = nodes.map((node) => node.match(/(?<!\d)0*(\d{1,2})$/)?.[1]);
  if (numbers.every(Boolean) && new Set(numbers).size === nodes.length) return numbers;
  return nodes.map((_, place) => String.fromCharCode(65 + (place % 26)) + (Math.floor(place / 26) || ""));
}

function swatch(node) {
  const place = data.nodes.indexOf(node);
  if (place < 0) return "";
  const made = make("span", { className: "swatch", textContent: data.tags[place], ariaHidden: "true" });
  made.style.background = `var(--gateway-${place % COLOURS_OF_GATEWAYS})`;
  made.style.color = `var(--on-${place % COLOURS_OF_GATEWAYS})`;
  return made;
}

function draw() {
  const style = getComputedStyle(document.documentElement);
  const series = (name) => Array.from({ length: COLOURS_OF_GATEWAYS }, (_, place) => style.getPropertyValue(`--${name}-${place}`).trim());
  readColours();
  FILLS = series("gateway");
  INKS = series("on");
  BANDS = [colours.bad];
  $("scroll").style.height = visible.length * LANE + "px";
  drawAxis();
  drawLanes();
}

// -- the axis ----------------------------------------------------------------------------------------------------------

function ticks(width) {
  const rough = (view.to - view.from) / Math.max(width / 80, 1) / 1000, step = 1000 * (STEPS_S.find((each) => each >= rough) ?? 3600);
  const found = [];
  for (let at = Math.ceil(view.from / step) * step; at <= view.to; at += step) {
    const fraction = step < 1000 ? "." + String(at % 1000).padStart(3, "0").slice(0, step < 100 ? 2 : 1) : "";
    found.push([at, clock(at).slice(0, step < 60000 ? 8 : 5) + fraction]);
  }
  return found;
}

// Below the times, there is one row for loss of the majority, and one for each node that has been without a lease.
function troubles() {
  const rows = data.nodes.map((node, place) => ({
    label: `${node} without lease`,
    spans: data.outages.filter(([whose]) => whose === place).map(([, from, to]) => [from, to]),
  }));
  return [{ label: "no majority", spans: data.without_majority ?? [] }, ...rows].filter((row) => row.spans.length);
}

function drawAxis() {
  const rows = troubles(), width = $("axis").clientWidth, height = 22 + rows.length * AXIS_ROW;
  const pen = fit($("axis"), width, height), x = scale(width);
  $("corner").style.height = height + "px";
  $("corner").textContent = shown ? `Times in ${zone(view.to)}` : "";
  pen.fillStyle = colours.soft;
  for (const [at, label] of ticks(width)) if (x(at) + pen.measureText(label).width < width) pen.fillText(label, x(at), 10);
  pen.fillStyle = colours.bad;
  rows.forEach(({ label, spans }, place) => {
    const y = 22 + place * AXIS_ROW, inSight = spans.filter(([from, to]) => to >= view.from && from <= view.to);
    for (const [from, to] of inSight) {
      const left = Math.min(Math.max(x(from), 0), width - 2);
      pen.fillRect(left, y + 13, Math.max(Math.min(x(to), width) - left, 2), 3);
    }
    if (inSight.length) pen.fillText(label, Math.max(Math.min(x(inSight.at(-1)[0]), width - pen.measureText(label).width), 0), y + 6);
  });
}

// -- a lane ------------------------------------------------------------------------------------------------------------

function drawLane(pen, lane, y, x, width) {
  pen.fillStyle = colours.line;
  pen.fillRect(0, y + LANE - 1, width, 1);
  for (const row of lane.own) drawOwn(pen, row, y + 5, x, width);
  for (const gap of lane.gaps) drawGap(pen, gap, y + 5, x, width, gap[GAP.to] >= data.end_ms ? "waits" : "waited");
  for (const gap of lane.unserved) drawGap(pen, gap, y + 5, x, width, "unserved");
  for (const mark of placedMarks(pen, lane, x, width)) drawMark(pen, mark, y + 24);
}

function drawGap(pen, gap, y, x, width, word) {
  if (gap[GAP.to] < view.from || gap[GAP.from] > view.to) return;
  const right = Math.min(x(gap[GAP.to]), width), left = Math.min(Math.max(x(gap[GAP.from]), 0), right - GAP_WIDTH_MIN);
  for (const style of [colours.paper, hatch("/", colours.bad, 0.6)]) {
    pen.fillStyle = style;
    pen.fillRect(left, y, right - left, 16);
  }
  pen.strokeStyle = colours.bad;
  pen.strokeRect(left + 0.5, y + 0.5, right - left - 1, 15);
  const length = gap[GAP.from] > 0 ? " " + lasting(gap[GAP.to] - gap[GAP.from]) : "";
  const label = [word + length, word].find((each) => pen.measureText(each).width + 12 < right - left);
  if (label === undefined) return;
  pen.fillStyle = colours.paper;
  pen.fillRect(left + 3, y + 2, pen.measureText(label).width + 6, 12);
  pen.fillStyle = colours.bad;
  pen.fillText(label, left + 6, y + 8.5);
}

// A mark for each stay at a gateway whose bar is too short even for the gateway's tag.
function tagMarks(pen, lane, x, width) {
  const stays = [];
  for (const row of lane.own) {
    const node = row[OWN.node];
    if (node < 0 || data.states[row[OWN.state]] === "TERMINATED" || row[OWN.to] < view.from || row[OWN.from] > view.to) continue;
    const left = Math.max(x(row[OWN.from]), 0), sure = Math.min(x(row[OWN.known]), width);
    if (stays.at(-1)?.node !== node) stays.push({ kind: "tag", node, at: Math.max((left + sure) / 2, left), isNamed: false });
    stays.at(-1).isNamed ||= sure - left > pen.measureText(data.tags[node]).width + 9;
  }
  return stays.filter((stay) => !stay.isNamed);
}

// The marks below the bars, each shifted just enough to avoid overlap. Refusals are never crowded out.
function placedMarks(pen, lane, x, width) {
  const events = lane.marks.filter(([at]) => at >= view.from && at <= view.to)
    .map(([at, isRefusal]) => ({ kind: isRefusal ? "refusal" : "change", at: x(at) }));
  const placed = [];
  for (const mark of [...tagMarks(pen, lane, x, width), ...events].sort((one, other) => one.at - other.at)) {
    if (mark.kind !== "tag" && mark.at - placed.findLast((each) => each.kind === mark.kind)?.at < MARK_WIDTH) continue;
    const free = placed.length ? placed.at(-1).middle + MARK_WIDTH : MARK_WIDTH / 2;
    if (free - mark.at <= MARK_SHIFT_MAX) placed.push({ ...mark, middle: Math.max(mark.at, free) });
    else if (mark.kind === "refusal" || (mark.kind === "tag" && placed.at(-1).kind === "change")) placed.push({ ...mark, middle: placed.pop().middle });
  }
  let room = width - MARK_WIDTH / 2;
  for (const mark of [...placed].reverse()) {
    mark.middle = Math.min(mark.middle, room);
    room = mark.middle - MARK_WIDTH;
  }
  return placed;
}

function drawMark(pen, { kind, node, middle }, y) {
  pen.save();
  pen.beginPath();
  if (kind === "tag") {
    pen.fillStyle = FILLS[node % FILLS.length];
    pen.fillRect(middle - 6, y, 12, 12);
    pen.fillStyle = INKS[node % INKS.length];
    pen.textAlign = "center";
    pen.fillText(data.tags[node], middle, y + 6.5, 11);
  } else if (kind === "refusal") {
    pen.strokeStyle = colours.bad;
    pen.lineWidth = 1.6;
    for (const side of [-3.5, 3.5]) { pen.moveTo(middle + side, y + 2); pen.lineTo(middle - side, y + 9); }
    pen.stroke();
  } else {
    pen.fillStyle = colours.soft;
    pen.moveTo(middle - 4, y + 9); pen.lineTo(middle + 4, y + 9); pen.lineTo(middle, y + 2);
    pen.fill();
  }
  pen.restore();
}

// -- the pointer -------------------------------------------------------------------------------------------------------

const shareAt = (clientX) => Math.min(Math.max((clientX - lanes_.getBoundingClientRect().left) / lanes_.clientWidth, 0), 1);
const timeAt = (clientX) => view.from + shareAt(clientX) * (view.to - view.from);
const laneAt = (event) => visible[Math.floor((event.clientY - lanes_.getBoundingClientRect().top) / LANE)];
const hideTip = () => { $("tip").hidden = true; };

function whatWas(lane, at) {
  const least = (GAP_WIDTH_MIN / lanes_.clientWidth) * (view.to - view.from);
  const isHere = (each) => Math.min(each[GAP.from], each[GAP.to] - least) <= at && at <= each[GAP.to];
  const gap = lane.gaps.find(isHere), lapse = lane.unserved.find(isHere);
  if (lapse) return `Served by nobody, although ${data.nodes[lapse[GAP.node]]} has a lease.`;
  if (gap && gap[GAP.node] < 0) return "No owner could act before this takeover. The duration is unknown.";
  if (gap) return `No owner may act, because ${data.nodes[gap[GAP.node]]} has no lease.`;
  const row = lane.own.findLast((each) => each[OWN.from] <= at);
  if (!row) return null;
  const state = data.states[row[OWN.state]].toLowerCase(), since = row[OWN.from] > data.begin_ms ? ` since ${zonedClock(row[OWN.from])}` : "";
  if (state === "terminated") return `ended${since}`;
  if (row[OWN.node] < 0) return "Its owner at this time is no longer known.";
  if (at > row[OWN.known]) return `Its last known owner is ${data.nodes[row[OWN.node]]}. It is unknown whether that node could act.`;
  return `${data.nodes[row[OWN.node]]}${since}, epoch ${row[OWN.epoch]}, ${state}`;
}

function showTip(event) {
  const lane = laneAt(event), at = timeAt(event.clientX), words = lane && whatWas(lane, at), tip = $("tip");
  tip.hidden = !words;
  if (!words) return;
  tip.textContent = `${isolated(lane.label ?? lane.id)} at ${zonedClock(at)}\n${words}`;
  tip.style.left = Math.max(Math.min(event.clientX + 14, innerWidth - tip.offsetWidth - 8), 8) + "px";
  tip.style.top = Math.min(event.clientY + 18, innerHeight - tip.offsetHeight - 8) + "px";
}
