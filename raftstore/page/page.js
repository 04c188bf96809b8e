// Polls `raftstore page` and shows the result. Text from the cluster is only ever set as text, because clients choose
// their session ids.
const ASK_EVERY_MS = 2000;
const STALE_MS = 12000; // Without an answer for this long, the page withdraws its verdict.
const READ_MAX_MS = 45000; // Only then is a read given up, because the server may be waiting for a name server.

let shown = null, shownFind = "";

// -- everything around the lanes -----------------------------------------------------------------------------------------

const names = new Map(); // The buttons are reused, so that focus is preserved.
function showNames() {
  for (const [id, button] of names) if (!visible.some((lane) => lane.id === id)) { button.remove(); names.delete(id); }
  visible.forEach((lane, place) => {
    if (!names.has(lane.id)) {
      const button = make("button", { type: "button" });
      button.addEventListener("click", () => explain(lane.id));
      names.set(lane.id, button);
    }
    const button = names.get(lane.id), name = lane.label ?? lane.id;
    const how = lane.waits ? `waits, because ${lane.owner} cannot act` : `${lane.state.toLowerCase()} at ${lane.owner}${lane.is_unserved ? ", but served by nobody" : ""}`;
    const badge = lane.waits ? "waits" : lane.is_unserved ? "unserved" : "";
    const title = [lane.label && isolated(lane.label), lane.id, lane.address, how].filter(Boolean).join(", ");
    if (button.title !== title) {
      const below = make("small", {}, badge && make("b", { className: "badge", textContent: badge }), lane.address ?? "");
      button.replaceChildren(make("span", {}, labelOf(name)), below);
      button.title = title;
      button.setAttribute("aria-label", title);
      button.classList.toggle("soft", lane.state === "TERMINATED");
    }
    button.setAttribute("aria-expanded", String(lane.id === opened));
    if ($("names").children[place] !== button) $("names").insertBefore(button, $("names").children[place] ?? null);
  });
}

const stateClass = (node) => (["serves", "draining", "no member"].includes(node.state) ? "" : "accent");

function takeoverCell({ takeover }) {
  if (!takeover) return make("td", { className: "takeover", hidden: $("takeover").hidden });
  const answer = make("span", { textContent: takeover.answer, className: ["no", "doubtful"].includes(takeover.answer) ? "accent" : "" });
  return make("td", { className: "takeover" }, answer, make("small", { textContent: inWords(takeover.reason) }));
}

function witness(node) {
  const state = make("span", { textContent: node.state === "serves" ? "votes" : inWords(node.state), className: stateClass(node) });
  const name = /witness/i.test(node.node) ? node.node : `Witness ${node.node}`; // Its default name is "witness".
  return make("li", {}, `${name}${node.release ? ` (${node.release})` : ""}: `, state);
}

function row(node) {
  const lease = node.lease_ms === null ? "–" : (node.lease_ms / 1000).toFixed(1) + " s";
  const count = make("button", { type: "button", textContent: node.sessions ?? "–" });
  count.setAttribute("aria-label", `${node.sessions ?? "unknown"} ${node.sessions === 1 ? "session" : "sessions"}, show those of ${node.node}`);
  count.dataset.node = node.node;
  return make("tr", {}, make("th", { scope: "row" }, swatch(node.node), node.node, make("small", { textContent: [node.role, node.release].filter(Boolean).join(", ") })),
    make("td", { textContent: inWords(node.state), className: stateClass(node) }), takeoverCell(node), make("td", { className: "number" }, count),
    make("td", { className: "number", textContent: lease }), make("td", { className: "number", textContent: node.lag ?? "–" }));
}

function aboutOtherSessions() {
  if (data.has_more) return "There are more sessions. Waiting ones come first, then the most recently moved. Use the search to find the others.";
  if (data.search === "running") return "Still searching all sessions.";
  if (data.search === "failed") return "The search is incomplete, because a node does not answer.";
  return visible.length ? "" : "No sessions to show.";
}

function show(state) {
  const previous = shown;
  shown = state;
  showConfirmed(state, previous);
  serverAheadMs = state.now_ms - Date.now();
  setPast(state.past);
  $("cluster").textContent = state.cluster;
  $("clock").textContent = zonedClock(state.now_ms);
  if (state.clients && $("wireguard").hidden) putClientsFirst();
  document.body.classList.toggle("floating", state.is_floating);
  const focused = document.activeElement?.dataset?.node;
  $("takeover").hidden = !state.nodes.some((node) => node.takeover);
  $("nodes").replaceChildren(...state.nodes.map(row));
  showText("counted", state.clients ? `Each enabled client counts as a session, connected or not.${state.is_floating ? " So does the virtual IP." : ""}` : "");
  $("witnesses").replaceChildren(...state.witnesses.map(witness));
  if (focused) $("nodes").querySelector(`button[data-node="${CSS.escape(focused)}"]`)?.focus();
  const since = `since ${clock(data.begin_ms).slice(0, 5)} ${zone(data.begin_ms)}`;
  $("past").textContent = `${state.is_floating ? "Where the virtual IP has been" : "Who owned what"} ${data.end_ms - data.begin_ms > 3590000 ? "in the last hour" : since}`;
  $("more").textContent = aboutOtherSessions();
  $("owners").replaceChildren(...data.nodes.map((node) => make("li", {}, swatch(node), node)));
  showManagement(state);
  showControls(state.is_sure ? "" : "Nothing can be changed until the cluster has a majority again.");
  showNames();
  showZoom();
  if (opened) explain(opened, false);
}

// -- asking ------------------------------------------------------------------------------------------------------------

const subject = () => (shown?.clients ? "VPN" : "cluster");
const pause = () => lose("This page is paused.", "It asks the nodes only while it is visible.");

function lose(sentence, advice) {
  reassuring = null;
  showNoVerdict(sentence, advice);
  showControls(`${sentence} ${advice}`);
}

function loseConnection() {
  const risk = `This page is out of date, and the ${subject()} may be down.`;
  lose("The connection is lost.", `${risk} If raftstore page has ended, start it again, and open the URL that it prints.`);
}

// An outage may take the operator's own tunnel with it. That breaks no connection, so only silence shows it.
let staleTimer = 0;
function expectAnswer() {
  clearTimeout(staleTimer);
  staleTimer = setTimeout(() => {
    staleTimer = 0;
    if (document.hidden) pause();
    else loseConnection();
  }, STALE_MS);
}

const read = (path) => fetch(path, { signal: AbortSignal.timeout(READ_MAX_MS) });

let timer = 0, askings = 0, newestShown = 0;
async function ask() {
  clearTimeout(timer);
  if (!staleTimer) expectAnswer();
  const asked = query(), number = ++askings;
  try {
    const answer = await read("state?" + asked);
    const state = answer.status === 404 ? null : await answer.json();
    expectAnswer();
    if (!state) lose("This URL is no longer valid.", OLD_TAB);
    else if (state.problem) lose("The nodes cannot be queried.", state.problem);
    else if (asked === query() && number > newestShown) { // A slow answer must not replace a newer one.
      newestShown = number;
      shownFind = $("find").value.trim();
      show(state);
      showClients(state.clients);
    }
  } catch {
    loseConnection();
  }
  clearTimeout(timer);
  if (!document.hidden) timer = setTimeout(ask, ASK_EVERY_MS);
}

// The list of clients is searched at once, and the lanes follow with the next poll.
function search() {
  return shownClients ? select({ skip: 0 }) : ask();
}

$("search").addEventListener("submit", (event) => { event.preventDefault(); explainFound(); });
$("find").addEventListener("input", search);
$("nodes").addEventListener("click", (event) => {
  const node = event.target.dataset?.node;
  if (event.target.tagName === "BUTTON") { $("find").value = $("find").value === node ? "" : node; search(); }
  if (event.target.tagName === "BUTTON" && shownClients) $("find").focus();
});
lanes_.addEventListener("pointermove", (event) => { if (event.pointerType === "mouse") showTip(event); });
lanes_.addEventListener("pointerleave", (event) => { if (event.pointerType === "mouse") hideTip(); });
addEventListener("scroll", hideTip);
watchGestures((event) => { // A finger cannot hover, so a tap shows the tooltip.
  if (event.pointerType !== "mouse") showTip(event);
  else if (laneAt(event)) explain(laneAt(event).id);
});
document.addEventListener("visibilitychange", () => { if (!document.hidden) ask(); });
isDark.addEventListener("change", draw);
new ResizeObserver(() => draw()).observe($("chart"));
ask();
