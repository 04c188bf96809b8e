// The head (whole run, axis, faults, leaders), and what a lane shows besides the owner. Nothing here changes data.
const HEAD = { whole: 16, axis: 18, row: 14 };
const FILLS = ["#0072b2", "#e69f00", "#009e73", "#cc79a7", "#56b4e9", "#8c6bb1", "#b8a900", "#7f7f7f"];
const INKS = ["#ffffff", "#000000", "#ffffff", "#000000", "#000000", "#ffffff", "#000000", "#ffffff"];
const BANDS = ["#7f7f7f", "#9467bd", "#8c564b", "#17becf", "#a5a615", "#e377c2", "#2ca02c", "#ff7f0e", "#1f77b4", "#d62728"];
const HATCHES = ["", "/", ".", "-", "\\", "|", "x", "+"];
const top_ = document.getElementById("top");

function ticks(width) {
  const rough = (view.to - view.from) / Math.max(width / 110, 1);
  const power = 10 ** Math.floor(Math.log10(rough));
  const step = [1, 2, 5, 10].map((n) => n * power).find((each) => each >= rough);
  const digits = Math.max(0, Math.min(6, 6 - Math.floor(Math.log10(step) + 1e-9)));
  const found = [];
  for (let at = Math.ceil(view.from / step) * step; at <= view.to; at += step) found.push([at, (at / 1e6).toFixed(digits) + " s"]);
  return found;
}

// -- the head ----------------------------------------------------------------------------------------------------------

const headHeight = () => HEAD.whole + HEAD.axis + HEAD.row * (data.kinds.length + 1) + 4;
const kindTop = (kind) => HEAD.whole + HEAD.axis + HEAD.row * kind;

function drawHead() {
  const width = top_.clientWidth, height = headHeight();
  const pen = fit(top_, width, height), x = scale(width), whole = (at) => (at / data.end) * width;
  pen.fillStyle = colours.panel;
  pen.fillRect(0, 0, width, HEAD.whole);
  for (const fault of data.faults) {
    pen.globalAlpha = 0.35;
    pen.fillStyle = BANDS[fault[0] % BANDS.length];
    pen.fillRect(whole(fault[FAULT.from]), 0, Math.max(whole(fault[FAULT.to] - fault[FAULT.from]), 1), HEAD.whole);
  }
  pen.globalAlpha = 1;
  pen.fillStyle = colours.bad;
  for (const { row } of data.problems) {
    const at = whole(row[0]);
    pen.beginPath(); pen.moveTo(at - 4, 0); pen.lineTo(at + 4, 0); pen.lineTo(at, row[BAD.two] ? HEAD.whole : 6); pen.fill();
  }
  pen.strokeStyle = colours.focus;
  pen.lineWidth = 2;
  pen.strokeRect(whole(view.from) + 1, 1, Math.max(whole(view.to - view.from) - 2, 2), HEAD.whole - 2);
  pen.lineWidth = 1;
  for (const [at, label] of ticks(width)) {
    pen.fillStyle = colours.line;
    pen.fillRect(Math.round(x(at)), HEAD.whole, 1, height);
    pen.fillStyle = colours.ink;
    const room = pen.measureText(label).width;
    pen.fillText(label, Math.min(x(at) + 3, width - room - 2), HEAD.whole + HEAD.axis / 2);
  }
  for (const fault of data.faults) {
    const left = Math.max(x(fault[FAULT.from]), 0), right = Math.min(Math.max(x(fault[FAULT.to]), left + 2), width);
    if (x(fault[FAULT.to]) < 0 || left > width) continue;
    const y = kindTop(fault[0]), colour = BANDS[fault[0] % BANDS.length];
    pen.globalAlpha = wanted.kinds[fault[0]] ? 0.75 : 0.2;
    pen.fillStyle = colour;
    pen.fillRect(left, y + 2, right - left, HEAD.row - 3);
    pen.globalAlpha = 1;
    const label = [data.kinds[fault[0]] + " " + fault[FAULT.nodes], fault[FAULT.nodes], data.kinds[fault[0]]].find((each) => right - left > pen.measureText(each).width + 8);
    if (label && wanted.kinds[fault[0]]) { pen.fillStyle = "#000"; pen.fillText(label, left + 4, y + HEAD.row / 2 + 1); }
  }
  for (const row of data.leaders) {
    if (row[LEADER.to] < view.from || row[LEADER.from] > view.to) continue;
    const left = Math.max(x(row[LEADER.from]), 0), right = Math.min(x(row[LEADER.to]), width), name = text(data.nodes, row[LEADER.node]);
    nodeBar(pen, row[LEADER.node], left, kindTop(data.kinds.length) + 2, Math.max(right - left, 2), HEAD.row - 1, 1, [name + " term " + row[LEADER.term], name]);
  }
}

// -- the lanes ---------------------------------------------------------------------------------------------------------

function drawLane(pen, lane, y, x, width) {
  pen.fillStyle = colours.line;
  pen.fillRect(0, y + LANE - 1, width, 1);
  for (const row of lane.own) drawOwn(pen, row, y + 3, x, width);
  if (wanted.marks.data) drawData(pen, lane, y + 29, x, width);
  drawOps(pen, lane, y + 20, x);
  let labelled = -1;
  for (const bad of lane.bad.filter((each) => !each[BAD.two])) labelled = drawObjection(pen, bad, y, x, labelled);
  labelled = -1;
  for (const bad of lane.bad.filter((each) => each[BAD.two])) labelled = drawTwo(pen, bad, y, x, width, labelled);
  if (lane === view.lane) drawFocus(pen, lane, y, x, width);
}

function drawData(pen, lane, y, x, width) {
  lane.data.forEach((bar, place) => {
    if (bar[BAR.to] < view.from || bar[BAR.from] > view.to) return;
    const left = Math.max(x(bar[BAR.from]), 0), right = Math.min(Math.max(x(bar[BAR.to]), left + 2), width);
    nodeBar(pen, bar[BAR.node], left, y + 5 * lane.rows[place], right - left, 4, bar[BAR.node] < 0 || wanted.nodes[bar[BAR.node]] ? 1 : 0.15, []);
  });
}

// Marks that would overlap are drawn once; `labelled` is where the last one ended.
function drawObjection(pen, bad, y, x, labelled) {
  if (bad[BAD.to] < view.from || bad[BAD.from] > view.to) return labelled;
  const left = Math.max(x(bad[BAD.from]), -2);
  pen.fillStyle = colours.bad;
  pen.fillRect(left, y, Math.max(x(bad[BAD.to]) - left, 4), 2);
  if (left < labelled) return labelled;
  pen.fillRect(left - 1, y, 2, LANE);
  pen.font = "bold 12px system-ui, 'DejaVu Sans', sans-serif";
  pen.fillText("!", left + 3, y + 10);
  pen.font = "11px system-ui, 'DejaVu Sans', sans-serif";
  return left + 10;
}

function drawTwo(pen, bad, y, x, width, labelled) {
  if (bad[BAD.to] < view.from || bad[BAD.from] > view.to) return labelled;
  if (bad[BAD.owners].length) return drawOwners(pen, bad, y, x, width, labelled);
  let left = Math.max(x(bad[BAD.from]), -2), right = Math.min(x(bad[BAD.to]), width + 2);
  if (right - left < 26) { // never too narrow to be seen, and never cut by the edge
    const middle = Math.min(Math.max((left + right) / 2, 13), width - 13);
    left = middle - 13;
    right = middle + 13;
  }
  pen.fillStyle = hatch("/", colours.bad, 0.5);
  pen.fillRect(left, y, right - left, LANE - 1);
  pen.strokeStyle = colours.bad;
  pen.lineWidth = 3;
  pen.strokeRect(left + 1.5, y + 1.5, right - left - 3, LANE - 4);
  pen.lineWidth = 1;
  pen.font = "bold 11px system-ui, 'DejaVu Sans', sans-serif";
  const label = ["TWO OWNERS", "2!"].find((each) => right - left > pen.measureText(each).width + 10) || "2";
  const wide = pen.measureText(label).width + 6, middle = Math.min(Math.max((left + right) / 2, wide / 2), width - wide / 2);
  if (middle - wide / 2 > labelled) {
    pen.fillStyle = colours.bad;
    pen.fillRect(middle - wide / 2, y + 12, wide, 15);
    pen.fillStyle = colours["bad-ink"];
    pen.fillText(label, middle - wide / 2 + 3, y + 20);
    labelled = middle + wide / 2;
  }
  pen.font = "11px system-ui, 'DejaVu Sans', sans-serif";
  return labelled;
}

// The instant at which a simulation stopped: a frame with a bar for each of the two owners.
function drawOwners(pen, bad, y, x, width, labelled) {
  const wide = 200, label = 96, left = Math.min(x(bad[BAD.from]), width - wide);
  if (left < labelled) return labelled;
  pen.fillStyle = colours.bad;
  pen.fillRect(left, y, wide, LANE - 1);
  bad[BAD.owners].forEach((node, place) =>
    nodeBar(pen, node, left + 3, y + 3 + 17 * place, wide - label - 3, 16, 1, [text(data.nodes, node)]));
  pen.font = "bold 11px system-ui, 'DejaVu Sans', sans-serif";
  pen.fillStyle = colours["bad-ink"];
  pen.fillText("TWO OWNERS", left + wide - label + 5, y + LANE / 2);
  pen.font = "11px system-ui, 'DejaVu Sans', sans-serif";
  return left + wide;
}

function drawFocus(pen, lane, y, x, width) {
  pen.strokeStyle = colours.focus;
  pen.strokeRect(0.5, y + 0.5, width - 1, LANE - 2);
  const step = lane.steps[view.step];
  if (!step) return;
  const at = x(step.at);
  pen.lineWidth = 2;
  pen.beginPath(); pen.arc(at, y + (step.kind === "own" ? 11 : 24.5), 8, 0, 7); pen.stroke();
  pen.lineWidth = 1;
}

function drawOps(pen, lane, y, x) {
  const last = {};
  for (let place = lowest(lane.ops, OP.at, view.from - lane.longest); place < lane.ops.length; place++) {
    const op = lane.ops[place];
    if (op[OP.at] > view.to) break;
    if (!isMarked(op)) continue;
    const at = Math.round(x(op[OP.at])), end = x(op[OP.at] + Math.max(op[OP.lasted], 0)), kind = op[OP.outcome] || (isRead(op) ? "read" : 0);
    const colour = [colours.ok, colours.fail, colours.info][op[OP.outcome]];
    if (last[kind] === at && end - at < 3) continue;
    last[kind] = at;
    pen.strokeStyle = pen.fillStyle = colour;
    pen.globalAlpha = kind === "read" ? 0.45 : 0.9;
    if (end - at > 3) pen.fillRect(at, y + 4, end - at, 1);
    pen.lineWidth = 1.4;
    pen.beginPath();
    if (kind === 0) { pen.moveTo(at - 3, y + 8); pen.lineTo(at + 3, y + 8); pen.lineTo(at, y + 1); pen.fill(); }
    else if (kind === "read") { pen.moveTo(at, y + 2); pen.lineTo(at, y + 7); pen.stroke(); }
    else if (kind === 1) { pen.moveTo(at - 3, y + 1.5); pen.lineTo(at + 3, y + 7.5); pen.moveTo(at + 3, y + 1.5); pen.lineTo(at - 3, y + 7.5); pen.stroke(); }
    else { pen.font = "bold 11px system-ui, 'DejaVu Sans', sans-serif"; pen.fillText("?", at - 3, y + 5); pen.font = "11px system-ui, 'DejaVu Sans', sans-serif"; }
  }
  pen.globalAlpha = 1;
  pen.lineWidth = 1;
}
