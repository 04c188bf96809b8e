// The details of one session. For a WireGuard client they begin with who added it, and the internals are folded.
let opened = null, explained = "";

async function explain(id, isNew = true) {
  opened = id;
  let answer, found;
  try {
    answer = await (await read("session?id=" + encodeURIComponent(id))).text();
    found = JSON.parse(answer);
  } catch {
    return; // The next state poll reports the problem.
  }
  if (opened !== id || found.problem || (!isNew && answer === explained)) return;
  explained = answer;
  const { origin, label, allow } = found;
  $("session-heading").replaceChildren(...(label ? [labelOf(label), ` (${id})`] : [id]));
  showText("origin", origin ? origin.why ?? `Added by ${origin.by} on ${zonedDate(origin.at_ms)}.` : "");
  $("restriction").hidden = !allow.length;
  $("destinations").replaceChildren(...allow.map((entry) => make("li", {}, isExcluded(entry) ? `not ${entry.slice(1)}` : entry)));
  if (isNew) $("internals").open = !origin;
  showInternals(found);
  showHistory(found);
  $("session").hidden = false;
  if (isNew) $("session").focus({ preventScroll: true });
  if (isNew) $("session").scrollIntoView({ block: "nearest" });
  showNames();
}

function showInternals({ session, served_by: servedBy, doubt, nodes }) {
  const isGone = shown?.nodes.some((node) => node.node === session?.owner && node.state === "gone") ? ", which is unreachable" : "";
  const address = session?.binding?.remote, from = address && address !== "none" ? `, client at ${address}` : "";
  showText("session-now", session ? `${session.state.toLowerCase()} at ${session.owner}${isGone}, epoch ${session.epoch}, version ${session.state_version}${from}` :
    "No gateway that answers knows a session with this id.");
  showText("service", servedBy ? `Served by ${servedBy}.` : doubt ?? "");
  $("reattach").replaceChildren(...nodes.flatMap((node) => {
    const word = node.accepts === null ? "no answer" : node.accepts ? "yes" : "no";
    return [make("dt", { textContent: node.node }), make("dd", { textContent: node.why ? `${word}: ${node.why}` : word })];
  }));
}

function showHistory({ history, lacks_older: lacksOlder, lacks_newer: lacksNewer, history_command: command }) {
  const heading = history.length ? "History, newest first." : "No recent events.";
  const gaps = [lacksOlder && "Older events may be missing here.", lacksNewer && "Newer events may be missing here."].filter(Boolean);
  showText("history-heading", [heading, ...gaps, ...(gaps.length ? [`To search the audit trail, run: ${command}`] : [])].join(" "));
  const when = (at) => (dated(at) === dated(Date.now()) ? zonedClock(at) : zonedDate(at));
  $("history").replaceChildren(...history.map(([at, words]) => make("li", {}, make("time", {}, when(at)), make("span", {}, words))));
}

// Explains the session with the id that was typed, or else the only one that the search has found.
async function explainFound() {
  const find = $("find").value.trim();
  if (shownFind !== find) await search(); // Enter often comes before the search has answered.
  if (find !== $("find").value.trim()) return;
  const found = shownClients?.rows ?? visible;
  if (find) explain(found.length === 1 && shownFind === find ? found[0].id : find);
}

$("close-session").addEventListener("click", () => {
  opened = null;
  $("session").hidden = true;
  showNames();
  $("find").focus();
});
