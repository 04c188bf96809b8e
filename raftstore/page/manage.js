// The dialogs of `raftstore page --manage`. The server checks all input. A private key exists only inside the dialog
// #file, and is wiped when that closes.
const QR_PIXELS = 360; // roughly, because each module gets a whole number of pixels
const FILE_NAME_MAX = 15; // wg-quick and the Android app refuse more characters before ".conf".
const DOWNLOAD_MS = 10000; // how long the browser gets to start saving a file
const ANSWER_MS = 15000; // how long to wait for the answer to a change that may cut off its own connection
const AWAY = ["gone", "no answer", "no member", "no quorum", "not started", "stopped"]; // states of gateways
const QUESTIONS = {
  disable: (name) => ["Disable", `Disable ${name}?`, "Its tunnel stops. It keeps its keys and addresses, so you can enable it again."],
  remove: (name) => ["Remove", `Remove ${name}?`, "Its tunnel stops, and its file never works again."],
  update: (name) => ["Save", `Let ${name} expire?`, "Its tunnel stops when that day begins."],
  move: (name) => ["Move", `Move the virtual IP to ${name}?`, "All clients follow after a short pause. With NAT, their connections may break."],
};

let edited = null; // the client in the editor, or null for a new one
let awaitingAnswer = null; // the order that the dialog #confirm asks about
let isChanging = false;
let fileName = "";

function showManagement({ can_manage: canManage, is_floating: isFloating, nodes, holder }) {
  $("add").hidden = !canManage;
  const targets = canManage && isFloating ? nodes.filter(({ node, state }) => node !== holder && !AWAY.includes(state)).map(({ node }) => node) : [];
  $("moves").hidden = !targets.length;
  if (String(targets) === $("moves").dataset.targets) return; // Replacing the buttons would lose the focus.
  $("moves").dataset.targets = targets;
  $("moves").replaceChildren(...targets.map((node) => {
    const button = make("button", { type: "button", textContent: `Move the virtual IP to ${node}` });
    button.addEventListener("click", () => askFirst({ action: "move", name: node }));
    return button;
  }));
}

// -- dates, in the browser's time zone -----------------------------------------------------------------------------------

const twoDigits = (number) => String(number).padStart(2, "0");

function dayOf(ms) {
  const date = new Date(ms);
  return ms ? `${date.getFullYear()}-${twoDigits(date.getMonth() + 1)}-${twoDigits(date.getDate())}` : "";
}

// The start of that day, as `--expires` takes it.
function startOf(day) {
  if (!day) return "never";
  const aheadMin = -new Date(`${day}T00:00`).getTimezoneOffset(), minutes = Math.round(Math.abs(aheadMin));
  return `${day} 00:00 ${aheadMin < 0 ? "-" : "+"}${twoDigits(Math.floor(minutes / 60))}:${twoDigits(minutes % 60)}`;
}

// -- the dialogs -------------------------------------------------------------------------------------------------------

function openDialog(dialog) {
  report("");
  for (const problem of document.querySelectorAll(".problem")) problem.textContent = "";
  dialog.showModal();
}

function openEditor(client) {
  edited = client;
  $("edit-heading").textContent = client?.id ?? "Add a client";
  $("save").textContent = client ? "Save" : "Add";
  $("name-field").hidden = Boolean(client);
  $("edit-name").value = client?.id ?? "";
  $("edit-label").value = client?.label ?? "";
  $("edit-expires").value = dayOf(client?.expires_ms);
  $("actions").hidden = !client;
  $("disable").hidden = ["disabled", "expired"].includes(client?.state);
  $("enable").hidden = client?.state !== "disabled"; // An expired client needs a new date instead.
  openDialog($("edit"));
}

// Only what the user has changed is sent, so that a time of day or somebody else's change survives.
function editorsOrder() {
  const order = { action: edited ? "update" : "add", name: $("edit-name").value.trim() };
  if ($("edit-label").value !== (edited?.label ?? "")) order.label = $("edit-label").value;
  if ($("edit-expires").value !== dayOf(edited?.expires_ms)) order.expires = startOf($("edit-expires").value);
  return order;
}

// Whether the order ends the tunnel through which the operator is logged in, now or at an earlier date than before.
function cutsOff(order) {
  if (!edited?.is_login || order.name !== edited.id) return false;
  if (order.action !== "update") return ["disable", "remove"].includes(order.action);
  const day = $("edit-expires").value;
  return Boolean(order.expires && day) && (!edited.expires_ms || day < dayOf(edited.expires_ms));
}

function save() {
  const order = editorsOrder();
  if (cutsOff(order)) askFirst(order);
  else change(order, $("edit"));
}

function askFirst(order) {
  if (isChanging) return;
  awaitingAnswer = order;
  [$("confirmed").textContent, $("question").textContent, $("consequence").textContent] = QUESTIONS[order.action](order.name);
  $("cuts-you-off").hidden = !cutsOff(order);
  $("cuts-you-off").textContent = cutsOff(order) ? `You are logged in through ${order.name}. This cuts you off, and you need another way in to undo it.` : "";
  openDialog($("confirm"));
}

function showFile(name, { message, configuration, qr, ticket }) {
  fileName = `${name.slice(0, FILE_NAME_MAX)}.conf`;
  $("file-heading").textContent = name;
  $("file-message").textContent = message;
  $("configuration").textContent = configuration;
  $("configuration").parentElement.open = !qr;
  $("qr").hidden = !qr;
  if (qr) drawCode(qr);
  beginNewKey(name, ticket);
  openDialog($("file"));
}

// It is black on white in the dark theme too, because the Android app cannot read an inverted code.
function drawCode(rows) {
  const size = Math.max(Math.floor(Math.min(QR_PIXELS, innerWidth - 70) / rows.length), 2), pen = $("qr").getContext("2d");
  $("qr").width = $("qr").height = size * rows.length;
  rows.forEach((row, y) => row.forEach((isBlack, x) => {
    pen.fillStyle = isBlack ? "#000" : "#fff";
    pen.fillRect(x * size, y * size, size, size);
  }));
}

function saveFile() {
  const href = URL.createObjectURL(new Blob([$("configuration").textContent], { type: "application/octet-stream" }));
  make("a", { href, download: fileName }).click();
  setTimeout(() => URL.revokeObjectURL(href), DOWNLOAD_MS);
}

function wipeFile() {
  $("configuration").textContent = "";
  $("qr").width = $("qr").height = 0;
}

function report(message, isProblem = false) {
  $("outcome").firstElementChild.textContent = message;
  $("outcome").lastElementChild.hidden = !message;
  $("outcome").className = isProblem ? "accent" : "";
}

// -- changing ----------------------------------------------------------------------------------------------------------

// A tunnel that has stopped breaks no connection, so without `waitMs` the request may wait forever.
async function send(order, waitMs) {
  try {
    // With the page's own referrer policy, some browsers would hide the origin, which the server needs.
    const request = { method: "POST", headers: { "Content-Type": "application/json" }, referrerPolicy: "same-origin" };
    const signal = waitMs ? AbortSignal.timeout(waitMs) : null;
    return await (await fetch("change", { ...request, signal, body: JSON.stringify(order) })).json();
  } catch {
    return { outcome: "unknown", message: "outcome unknown: raftstore page did not answer. The operation may have happened." };
  }
}

// A failure keeps the dialog open with its input. An unknown outcome does not, because the table has to be checked first.
async function change(order, dialog) {
  if (isChanging) return;
  isChanging = true;
  document.body.ariaBusy = "true";
  const isCutOff = cutsOff(order) && order.action !== "update";
  const result = await send(order, isCutOff ? ANSWER_MS : null);
  isChanging = false;
  document.body.ariaBusy = null;
  ask();
  if (result.outcome === "failed" && dialog.open) {
    dialog.querySelector(".problem").textContent = result.message;
    return;
  }
  $("confirm").close();
  $("edit").close();
  if (result.configuration) showFile(order.name, result);
  else report(result.outcome === "unknown" ? aboutUnknown(order, result.message, isCutOff) : result.message, result.outcome !== "done");
}

function aboutUnknown({ action, name }, message, isCutOff) {
  if (action === "draft-key") return `No new file arrived, so the key of ${name} was not replaced.`;
  if (action === "add") return `${message} If ${name} is in the table, replace its key to get a file.`;
  return isCutOff ? `${message} That is likely, because it stops the tunnel through which you were logged in.` : message;
}

// The row that opened a dialog may have been redrawn or removed since.
function restoreFocus() {
  if (document.activeElement.checkVisibility() && document.activeElement !== document.body) return;
  if (!(edited && focusClient(edited.id, "edit"))) $("add").focus({ preventScroll: true });
}

$("add").addEventListener("click", () => openEditor(null));
$("edit-form").addEventListener("submit", (event) => { event.preventDefault(); save(); });
$("enable").addEventListener("click", () => change({ action: "enable", name: edited.id }, $("edit")));
$("replace-key").addEventListener("click", () => change({ action: "draft-key", name: edited.id }, $("edit")));
for (const action of ["disable", "remove"]) $(action).addEventListener("click", () => askFirst({ action, name: edited.id }));
$("confirmed").addEventListener("click", () => change(awaitingAnswer, $("confirm")));
$("download").addEventListener("click", saveFile);
$("outcome").lastElementChild.addEventListener("click", () => report(""));
for (const dialog of document.querySelectorAll("dialog")) {
  // The second click of a double click may land in the next dialog, where it would confirm or close it unseen.
  const ignoreSecondClick = (event) => {
    if (event.detail > 1 && event.target.tagName === "BUTTON") { event.preventDefault(); event.stopPropagation(); }
  };
  dialog.addEventListener("click", ignoreSecondClick, { capture: true });
  dialog.addEventListener("click", (event) => { if ("close" in event.target.dataset) dialog.close(); });
  dialog.addEventListener("close", restoreFocus);
}
