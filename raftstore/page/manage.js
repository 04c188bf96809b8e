// Sends the changes of `raftstore page --manage`, and switches their controls off while they cannot work. The server
// checks all input.
const ANSWER_MS = 15000; // After this long, a change is overdue, or its outcome is unknown if it cuts off its own connection.
const NO_ANSWER = { outcome: "unknown", message: "outcome unknown: raftstore page did not answer. The operation may have happened." };
const OVERDUE = "The change has no answer yet, and may have happened. Keep this tab open, because the answer may still arrive.";
const AWAY = ["gone", "no answer", "no member", "no quorum", "not started", "stopped"]; // states of gateways
const OLD_TAB = "This tab belongs to an earlier run of raftstore page. Open the URL that the running one has printed.";
const QUESTIONS = {
  disable: (name) => ["Disable", `Disable ${name}?`, "Its tunnel stops. It keeps its keys and addresses, so you can enable it again."],
  remove: (name) => ["Remove", `Remove ${name}?`, "Its tunnel stops, and its file never works again."],
  update: (name) => ["Save", `Let ${name} expire?`, "Its tunnel stops when that day begins."],
  restrict: (name) => ["Save", `Restrict ${name}?`, "It then reaches only the allowed destinations."],
  lift: (name) => ["Save", `Lift the restriction of ${name}?`, "It then reaches everything that the VPN offers."],
  include: (name, { networks }) => ["Save", `Stop excluding ${networks.join(", ")}?`, `${name} may then reach these addresses.`],
  move: (name) => ["Move", `Move the virtual IP to ${name}?`, "All clients follow after a short pause. With NAT, their connections may break."],
};

let isChanging = false;
let whyNoChanges = ""; // empty while changes can work

function showManagement({ can_manage: canManage, is_floating: isFloating, nodes, holder }) {
  $("add").hidden = !canManage;
  const targets = canManage && isFloating ? nodes.filter(({ node, state }) => node !== holder && !AWAY.includes(state)).map(({ node }) => node) : [];
  $("moves").hidden = !targets.length;
  if (String(targets) === $("moves").dataset.targets) return; // Replacing the buttons would lose the focus.
  $("moves").dataset.targets = targets;
  $("moves").replaceChildren(...targets.map((node) => {
    const button = make("button", { type: "button", textContent: `Move the virtual IP to ${node}` });
    button.dataset.changes = "";
    button.addEventListener("click", () => confirmChange({ action: "move", name: node }));
    return button;
  }));
}

function showControls(why = whyNoChanges) {
  whyNoChanges = why;
  for (const control of document.querySelectorAll("[data-changes]")) control.disabled = Boolean(why);
  for (const note of document.querySelectorAll(".why-not")) note.textContent = why;
  showNewKey();
}

// The request is never aborted, because its answer may hold the only copy of a key.
async function send(order) {
  try {
    // With the page's own referrer policy, some browsers would hide the origin, which the server needs.
    const request = { method: "POST", headers: { "Content-Type": "application/json" }, referrerPolicy: "same-origin" };
    const answer = await fetch("change", { ...request, body: JSON.stringify(order) });
    if (answer.status === 404) return { outcome: "failed", message: `${OLD_TAB} Nothing was changed.` };
    const result = await answer.json();
    if (result.expires_ms) result.message += ` It expires on ${zonedDate(result.expires_ms)}.`;
    return result;
  } catch {
    return NO_ANSWER;
  }
}

// For a change that may stop the operator's own tunnel, and whose answer holds no key.
const sendOrGiveUp = (order) => Promise.race([send(order), new Promise((end) => setTimeout(() => end(NO_ANSWER), ANSWER_MS))]);

async function sendAndWait(order) {
  const notice = setTimeout(() => (frontDialog() ? showProblem(frontDialog(), OVERDUE) : report(OVERDUE, true)), ANSWER_MS);
  const result = await send(order);
  clearTimeout(notice);
  return result;
}

function setChanging(is) {
  isChanging = is;
  document.body.ariaBusy = is ? "true" : null;
  for (const field of $("edit-form").querySelectorAll("input")) field.readOnly = is; // Later input would be lost.
}

// `cutsOff` says that the operator is logged in through the client whose access ends.
function confirmChange(order, cutsOff = false, carryOut = () => change([order], cutsOff)) {
  if (isChanging) return;
  const [yes, question, consequence] = QUESTIONS[order.action](order.name, order);
  const effect = order.action === "restrict" ? "may cut" : "cuts";
  const warning = cutsOff ? `You are logged in through ${order.name}. This ${effect} you off, and you need another way in to undo it.` : "";
  askFirst({ question, consequence, yes, warning, isChange: true }, carryOut);
}

// Sends the orders one by one, until one does not succeed. In that case the editor stays open with its input.
async function change(orders, cutsOff = false) {
  if (isChanging) return;
  setChanging(true);
  const messages = [];
  let order, result;
  for (order of orders) {
    const isCutOff = cutsOff && (["disable", "remove"].includes(order.action) || "allow" in order);
    if ($("edit").open) order.seen = edited?.settings;
    result = await (isCutOff ? sendOrGiveUp(order) : sendAndWait(order));
    updateRow(order.name, result.saved ?? result.current);
    if (result.current) result.message += ` ${differences(order.seen, result.current)}`;
    messages.push(result.outcome === "unknown" ? aboutUnknown(order, result.message, isCutOff) : result.message);
    if (result.outcome !== "done") break;
    if (order.action === "update") noteSaved(result.saved);
    if (result.stays_disabled && order === orders.at(-1) && !result.ticket) messages.push("It is still disabled. To let it connect, use its switch.");
  }
  setChanging(false);
  ask();
  const message = messages.join(messages.length > 1 && result.outcome !== "done" ? " But the next step failed: " : " ");
  if (result.current && $("edit").open) return showConflict(result.current, message);
  const front = frontDialog();
  if (result.outcome === "failed" && front) return showProblem(front, message);
  $("confirm").close();
  if (result.outcome === "unknown" && $("edit").open) return showProblem($("edit"), message);
  const isOwn = Boolean(edited?.is_login);
  closeEditor();
  if (result.configuration) showFile(order, { ...result, message }, isOwn);
  else report(message, result.outcome !== "done");
}

function aboutUnknown({ action, name }, message, isCutOff) {
  if (action === "draft-key") return `No new file arrived, so the key of ${name} was not replaced.`;
  if (action === "add") return `${message} It is safe to try again. If ${name} exists, replace its key to get a file.`;
  return isCutOff ? `${message} That is likely, because it stops the tunnel through which you were logged in.` : message;
}

// The switch in a client's row. An expired client needs a new date first.
function toggle(client) {
  const order = { action: isWithdrawn(client) ? "enable" : "disable", name: client.id, seen: client.settings };
  if (order.action === "enable" && hasExpired(client)) openEditor(client, `${client.id} has expired. To let it connect, choose a new date or clear it.`);
  else if (order.action === "disable" && client.is_login) confirmChange(order, true);
  else change([order]);
}

addEventListener("beforeunload", (event) => { if (isChanging) event.preventDefault(); }); // The answer may have a key.
