// Polls `raftstore page` and shows the result. Text from the cluster is only ever set as text, because clients choose
// their session ids.
const ASK_EVERY_MS = 2000;
const DEGRADED = 6; // an exit status of `raftstore status`

let shown = null, shownFind = "", opened = null, explained = "";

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
    const how = lane.waits ? `waits, because ${lane.owner} cannot act` : `${lane.state.toLowerCase()} at ${lane.owner}`;
    const title = [name, lane.label && lane.id, lane.address, how].filter(Boolean).join(", ");
    if (button.title !== title) {
      const below = make("small", {}, lane.waits ? make("b", { className: "badge", textContent: "waits" }) : "", lane.address ?? "");
      button.replaceChildren(make("span", { textContent: name }), below);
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
  return make("td", { className: "takeover" }, answer, make("small", { textContent: takeover.reason }));
}

function witness(node) {
  const state = make("span", { textContent: node.state === "serves" ? "votes" : node.state, className: stateClass(node) });
  return make("li", {}, `Witness ${node.node}${node.release ? ` (${node.release})` : ""}: `, state);
}

function row(node) {
  const lease = node.lease_ms === null ? "–" : (node.lease_ms / 1000).toFixed(1) + " s";
  const count = make("button", { type: "button", textContent: node.sessions ?? "–" });
  count.setAttribute("aria-label", `${node.sessions ?? "unknown"} ${node.sessions === 1 ? "session" : "sessions"}, show those of ${node.node}`);
  count.dataset.node = node.node;
  return make("tr", {}, make("th", { scope: "row" }, swatch(node.node), node.node, make("small", { textContent: [node.role, node.release].filter(Boolean).join(", ") })),
    make("td", { textContent: node.state, className: stateClass(node) }), takeoverCell(node), make("td", { className: "number" }, count),
    make("td", { className: "number", textContent: lease }), make("td", { className: "number", textContent: node.lag ?? "–" }));
}

// A VPN's clients come first, so its remarks are folded unless the advice may refer to them. The user can overrule that.
function showNotes({ notes, clients, exit_code: exitCode }, previous) {
  $("details").hidden = !notes.length;
  if (exitCode !== previous?.exit_code) $("details").open = !clients || exitCode === DEGRADED;
  $("details").firstElementChild.textContent = notes.length === 1 ? "1 remark" : `${notes.length} remarks`;
  $("notes").replaceChildren(...notes.map((note) => make("li", { textContent: note })));
}

function show(state) {
  showNotes(state, shown);
  shown = state;
  setPast(state.past);
  $("cluster").textContent = state.cluster;
  $("clock").textContent = zonedClock(state.now_ms);
  if (state.clients && $("wireguard").hidden) putClientsFirst();
  document.body.classList.toggle("floating", state.is_floating);
  say(state.headline + ".", state.is_sure ? null : state.sure_ms ?? 0, state.advice && state.advice + (state.command ? ":" : "."));
  $("command").hidden = !state.command;
  $("command").firstElementChild.textContent = state.command;
  const focused = document.activeElement?.dataset?.node;
  $("takeover").hidden = !state.nodes.some((node) => node.takeover);
  $("nodes").replaceChildren(...state.nodes.map(row));
  $("witnesses").replaceChildren(...state.witnesses.map(witness));
  if (focused) $("nodes").querySelector(`button[data-node="${CSS.escape(focused)}"]`)?.focus();
  const since = `since ${clock(data.begin_ms).slice(0, 5)} ${zone(data.begin_ms)}`;
  $("past").textContent = `${state.is_floating ? "Where the virtual IP has been" : "Who owned what"} ${data.end_ms - data.begin_ms > 3590000 ? "in the last hour" : since}`;
  $("more").textContent = !visible.length ? "No sessions to show." : data.has_more ? "There are more sessions. Waiting ones come first, then the most recently moved. Use the search to find the others." : "";
  $("owners").replaceChildren(...data.nodes.map((node) => make("li", {}, swatch(node), node)));
  showManagement(state);
  showNames();
  showZoom();
  if (opened) explain(opened, false);
}

// Shows the verdict. `since` is null if everything is up to date, and 0 if it is unknown when it became stale.
function say(sentence, since, advice = "") {
  if ($("sentence").textContent !== sentence) {
    const unbroken = (word) => (word === " " ? word : make("span", { textContent: word })); // Names contain hyphens.
    $("sentence").replaceChildren(...sentence.split(/( )/).map(unbroken));
    document.title = sentence;
  }
  $("advice").hidden = !advice;
  if ($("advice").textContent !== advice) $("advice").textContent = advice;
  const stale = since === null ? "" : since ? `This may be stale since ${zonedClock(since)}.` : "No node can confirm that this is up to date.";
  $("stale").hidden = !stale;
  if ($("stale").textContent !== stale) $("stale").textContent = stale;
}

// -- one session -------------------------------------------------------------------------------------------------------

async function explain(id, isNew = true) {
  opened = id;
  let answer;
  try {
    answer = await (await fetch("session?id=" + encodeURIComponent(id))).text();
  } catch {
    return; // The next state poll reports the problem.
  }
  const found = JSON.parse(answer), hadFocus = $("session").contains(document.activeElement);
  if (opened !== id || found.problem || (!isNew && answer === explained)) return;
  explained = answer;
  const session = found.session, close = make("button", { type: "button", textContent: "Close" });
  const isGone = shown?.nodes.some((node) => node.node === session?.owner && node.state === "gone") ? ", which is gone" : "";
  const address = session?.binding?.remote, from = address && address !== "none" ? `, client at ${address}` : "";
  const now = session ? `${session.state.toLowerCase()} at ${session.owner}${isGone}, epoch ${session.epoch}, version ${session.state_version}${from}` :
    "No gateway that answers knows a session with this id.";
  const verdicts = found.nodes.flatMap((node) => {
    const word = node.accepts === null ? "no answer" : node.accepts ? "yes" : "no";
    return [make("dt", { textContent: node.node }), make("dd", { textContent: node.why ? `${word}: ${node.why}` : word })];
  });
  const past = found.history.map(([at, words]) => make("li", {}, make("time", { textContent: zonedClock(at) }), make("span", { textContent: words })));
  close.addEventListener("click", () => { opened = null; $("session").hidden = true; showNames(); $("find").focus(); });
  $("session").replaceChildren(make("h3", { textContent: found.label ? `${found.label} (${id})` : id }), make("p", { textContent: now }),
    make("p", { className: "soft", textContent: "Can its client reattach?" }), make("dl", {}, ...verdicts),
    make("p", { className: "soft", textContent: past.length ? "History, newest first" : "No recent events. To see older ones, run: raftstore audit tail --session ID" }), make("ol", {}, ...past), close);
  $("session").hidden = false;
  if (isNew || hadFocus) $("session").focus({ preventScroll: true });
  if (isNew) $("session").scrollIntoView({ block: "nearest" });
  showNames();
}

// Explains the session with the id that was typed, or else the only one that the search has found.
function explainFound() {
  const find = $("find").value.trim();
  const found = shownClients?.rows ?? visible;
  if (find) explain(found.length === 1 && shownFind === find ? found[0].id : find);
}

// -- asking ------------------------------------------------------------------------------------------------------------

let timer = 0;
async function ask() {
  clearTimeout(timer);
  const asked = query();
  try {
    const state = await (await fetch("state?" + asked)).json();
    if (state.problem) say("The nodes cannot be queried.", shown?.sure_ms ?? 0, state.problem);
    else if (asked === query()) { shownFind = $("find").value.trim(); show(state); showClients(state.clients); }
  } catch {
    say("The connection is lost.", shown?.sure_ms ?? 0, "Start raftstore page again, and open the URL that it prints.");
  }
  clearTimeout(timer);
  if (!document.hidden) timer = setTimeout(ask, ASK_EVERY_MS);
}

// The list of clients is searched at once, and the lanes follow with the next poll.
function search() {
  if (shownClients) select({ skip: 0 });
  else ask();
}

$("search").addEventListener("submit", (event) => { event.preventDefault(); explainFound(); });
$("find").addEventListener("input", search);
$("nodes").addEventListener("click", (event) => {
  const node = event.target.dataset?.node;
  if (event.target.tagName === "BUTTON") { $("find").value = $("find").value === node ? "" : node; search(); }
  if (event.target.tagName === "BUTTON" && shownClients) $("find").focus();
});
$("command").lastElementChild.addEventListener("click", async (event) => {
  await navigator.clipboard.writeText(shown.command);
  event.target.textContent = "Copied";
  setTimeout(() => { event.target.textContent = "Copy"; }, 1500);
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
