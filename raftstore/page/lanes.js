// Draws the session lanes on the canvas #lanes: who owned each session, and when. Two pages use this: `raftstore page`
// and the report of a test run. Nothing here changes data.
//
// The page defines `data`, `visible` (the lanes in view), `view` and `wanted` (the user's selection), `ticks` (of the
// time axis), the styles of nodes and faults (FILLS, INKS, HATCHES, BANDS), and `drawLane`, which assembles a lane.
// Times can have any unit. Rows are arrays, with these indexes:
"use strict";
const OWN = { from: 0, known: 1, to: 2, node: 3, epoch: 4, state: 5, first: 6, last: 7 };
const FAULT = { kind: 0, from: 1, to: 2, nodes: 3, detail: 4, open: 5 };

const text = (names, number) => (number < 0 ? "none" : names[number]);
const LANE = 40;
const lanes_ = document.getElementById("lanes");
let colours = {}, hatches = new Map();

function readColours() {
  const style = getComputedStyle(document.documentElement);
  for (const name of ["paper", "ink", "soft", "line", "panel", "stripe", "ok", "fail", "info", "bad", "bad-ink", "focus", "band"])
    colours[name] = style.getPropertyValue("--" + name).trim();
  hatches = new Map();
}

function hatch(kind, colour, alpha) {
  const key = kind + colour + alpha;
  if (!hatches.has(key)) {
    const tile = document.createElement("canvas");
    tile.width = tile.height = 8;
    const pen = tile.getContext("2d");
    pen.strokeStyle = pen.fillStyle = colour;
    pen.globalAlpha = alpha;
    pen.lineWidth = 1.3;
    const line = (a, b, c, d) => { pen.beginPath(); pen.moveTo(a, b); pen.lineTo(c, d); pen.stroke(); };
    if ("/x".includes(kind)) { line(-2, 6, 6, -2); line(2, 10, 10, 2); }
    if ("\\x".includes(kind)) { line(2, -2, 10, 6); line(-2, 2, 6, 10); }
    if ("-+".includes(kind)) line(0, 4, 8, 4);
    if ("|+".includes(kind)) line(4, 0, 4, 8);
    if (kind === ".") { pen.fillRect(1, 1, 2, 2); pen.fillRect(5, 5, 2, 2); }
    hatches.set(key, tile.getContext("2d").createPattern(tile, "repeat"));
  }
  return hatches.get(key);
}

function fit(canvas, width, height) {
  const ratio = window.devicePixelRatio || 1;
  if (canvas.width !== Math.round(width * ratio) || canvas.height !== Math.round(height * ratio)) {
    canvas.width = Math.round(width * ratio);
    canvas.height = Math.round(height * ratio);
    canvas.style.height = height + "px";
  }
  const pen = canvas.getContext("2d");
  pen.setTransform(ratio, 0, 0, ratio, 0, 0);
  pen.clearRect(0, 0, width, height);
  pen.font = "11px system-ui, 'DejaVu Sans', sans-serif";
  pen.textBaseline = "middle";
  return pen;
}

// A bar in the node's colour and pattern, with as much of its label as there is room for.
function nodeBar(pen, node, x, y, width, height, alpha, labels) {
  const place = Math.max(node, 0) % FILLS.length;
  pen.globalAlpha = alpha;
  pen.fillStyle = node < 0 ? colours.soft : FILLS[place];
  pen.fillRect(x, y, width, height);
  const kind = HATCHES[place];
  if (kind && node >= 0) { pen.fillStyle = hatch(kind, INKS[place], 0.45); pen.fillRect(x, y, width, height); }
  pen.globalAlpha = 1;
  const label = labels.find((each) => width > pen.measureText(each).width + 9);
  if (label === undefined || alpha < 0.4) return;
  const wide = pen.measureText(label).width;
  pen.fillStyle = node < 0 ? colours.soft : FILLS[place];
  pen.fillRect(x + 2, y + 1, wide + 5, height - 2);
  pen.fillStyle = INKS[place];
  pen.fillText(label, x + 4, y + height / 2 + 0.5);
}

const scale = (width) => {
  const per = width / (view.to - view.from);
  return (at) => (at - view.from) * per;
};

function faultBands(pen, x, width, height) {
  for (const fault of data.faults) {
    if (!wanted.kinds[fault[0]] || fault[FAULT.to] < view.from || fault[FAULT.from] > view.to) continue;
    const left = Math.max(x(fault[FAULT.from]), 0), right = Math.min(Math.max(x(fault[FAULT.to]), left + 1), width);
    pen.globalAlpha = Number(colours.band);
    pen.fillStyle = BANDS[fault[0] % BANDS.length];
    pen.fillRect(left, 0, right - left, height);
    pen.globalAlpha = 0.55;
    pen.fillRect(left, 0, 1, height);
    pen.globalAlpha = 1;
  }
}

function drawLanes() {
  const box = document.getElementById("scroll"), width = lanes_.clientWidth, height = box.clientHeight;
  view.scroll = box.scrollTop;
  const pen = fit(lanes_, width, height), x = scale(width);
  const first = Math.max(Math.floor(view.scroll / LANE), 0), last = Math.min(Math.ceil((view.scroll + height) / LANE), visible.length);
  for (let place = first; place < last; place++) {
    if (place % 2) { pen.fillStyle = colours.stripe; pen.fillRect(0, place * LANE - view.scroll, width, LANE); }
  }
  faultBands(pen, x, width, Math.min(height, visible.length * LANE - view.scroll));
  pen.fillStyle = colours.line;
  for (const [at] of ticks(width)) pen.fillRect(Math.round(x(at)), 0, 1, height);
  for (let place = first; place < last; place++) drawLane(pen, visible[place], place * LANE - view.scroll, x, width);
}

function drawOwn(pen, row, y, x, width) {
  if (row[OWN.to] < view.from || row[OWN.from] > view.to) return;
  const left = Math.max(x(row[OWN.from]), 0), right = Math.min(Math.max(x(row[OWN.to]), left + 1), width);
  const sure = Math.min(Math.max(x(row[OWN.known]), left + 1.5), right);
  const state = text(data.states, row[OWN.state]), node = row[OWN.node];
  const dim = node >= 0 && !wanted.nodes[node];
  if (state === "TERMINATED") {
    pen.strokeStyle = colours.soft;
    pen.setLineDash([2, 3]);
    pen.beginPath(); pen.moveTo(left, y + 8); pen.lineTo(right, y + 8); pen.stroke();
    pen.setLineDash([]);
    if (right - left > 60) { pen.fillStyle = colours.paper; pen.fillRect(left + 4, y + 2, 42, 12); pen.fillStyle = colours.soft; pen.fillText("ended", left + 8, y + 8); }
    return;
  }
  const name = text(data.nodes, node), short = { ATTACHED: "", RECOVERING: " recovering", FROZEN: " frozen" }[state] ?? " " + state;
  if (right > sure) nodeBar(pen, node, sure, y + 5, right - sure, 6, dim ? 0.1 : 0.3, []);
  const thin = state === "ATTACHED" ? 0 : 2;
  const labels = [thin ? `${name} e${row[OWN.epoch]}${short}` : `${name} epoch ${row[OWN.epoch]}`, `${name} e${row[OWN.epoch]}`, name];
  if (data.tags && node >= 0) labels.push(data.tags[node]); // the shortest name of the node
  nodeBar(pen, node, left, y + thin, sure - left, 16 - 2 * thin, dim ? 0.15 : 1, labels);
  if (state === "FROZEN") { pen.strokeStyle = colours.ink; pen.setLineDash([3, 2]); pen.strokeRect(left + 0.5, y + 0.5, Math.max(sure - left - 1, 1), 15); pen.setLineDash([]); }
  if (right - left > 3) { pen.fillStyle = colours.ink; pen.fillRect(left, y, 1, 16); }
}
