// The dialog that adds or edits a client. Its buttons save what was typed before they act, and closing it asks first.
const DISCARD = { question: "Discard what you typed?", consequence: "It has not been saved.", yes: "Discard", no: "Keep editing" };
const ACTIONS = { disable: "Disable", enable: "Enable", "replace-key": "Replace key" };

let edited = null; // the client in the editor, or null for a new one. Its `settings` are those that the user has seen.
let savingAction = null; // what the Save button does after saving
let savedFields = null; // the values that need no saving, or null while the editor is closed

const twoDigits = (number) => String(number).padStart(2, "0");

// The day in the browser's time zone, as a date field takes it.
function dayOf(ms) {
  const date = new Date(ms);
  return ms ? `${date.getFullYear()}-${twoDigits(date.getMonth() + 1)}-${twoDigits(date.getDate())}` : "";
}

// Where the clocks skip midnight, this is the first moment after the jump.
const startOf = (day) => new Date(`${day}T00:00`).getTime();

// A text field drops line breaks, so it shows these symbols in their place.
const LINE_BREAKS = { "\n": "\u21b5", "\r": "\u240d" };
const breaksIn = (label) => Object.entries(LINE_BREAKS).filter(([character]) => label.includes(character));
const withSymbols = (label) => breaksIn(label).reduce((text, [character, symbol]) => text.replaceAll(character, symbol), label);
const withBreaks = (typed, stored) => breaksIn(stored).reduce((text, [character, symbol]) => text.replaceAll(symbol, character), typed);

const fieldsOf = ({ label, expires_ms: expiresMs, allow }) => ({ label: withSymbols(label ?? ""), expires: dayOf(expiresMs), allow: allow.join(", ") });
const typedFields = () => Object.fromEntries(new FormData($("edit-form")));
const isUnsaved = () => savedFields !== null && (JSON.stringify(typedFields()) !== JSON.stringify(savedFields) || $("edit-expires").validity.badInput);

// A `hint` says why the client's switch has opened the editor. Saving then enables the client.
function openEditor(client, hint = "") {
  if (isChanging) return;
  edited = client;
  savingAction = hint ? "enable" : null;
  $("edit-form").reset();
  $("edit-heading").textContent = client?.id ?? "Add a client";
  $("save").textContent = hint ? "Save and enable" : client ? "Save" : "Add";
  showText("edit-hint", hint);
  $("name-field").hidden = $("more-fields").hidden = Boolean(client);
  $("more-fields").open = false;
  $("edit-name").value = client?.id ?? "";
  for (const [field, text] of Object.entries(client ? fieldsOf(client.settings) : {})) $(`edit-${field}`).value = text;
  $("actions").hidden = !client;
  noteSaved();
  openDialog($("edit"));
  if (hint) $("edit-expires").focus();
}

// `saved` are the settings that the editor itself has changed.
function noteSaved(saved = {}) {
  if (edited) edited = { ...edited, settings: { ...edited.settings, ...saved } };
  savedFields = typedFields();
  showFields();
}

// Takes over what somebody else has changed, once the user is told. Fields in which the user has typed keep their text.
function noteChanged(settings) {
  const typed = typedFields(), current = fieldsOf(settings);
  for (const [field, text] of Object.entries(current)) if (typed[field] === savedFields[field]) $(`edit-${field}`).value = text;
  edited = { ...edited, settings };
  Object.assign(savedFields, current);
  showFields();
}

function showFields() {
  $("disable").hidden = edited?.settings.access !== "enabled";
  $("enable").hidden = Boolean(savingAction) || edited?.settings.access !== "disabled"; // A new date enables an expired client.
  for (const [id, action] of Object.entries(ACTIONS)) $(id).textContent = isUnsaved() ? `Save and ${action.toLowerCase()}` : action;
  $("preshared-field").hidden = !$("edit-has-preshared").checked;
}

function closeEditor() {
  savedFields = null;
  $("edit-form").reset(); // It may hold a preshared key.
  $("edit").close();
}

// Only what the user has changed is sent, so that a time of day or somebody else's change survives.
function editorsOrder() {
  const { name, label, expires, allow, addresses, public_key: publicKey, has_preshared: hasPreshared, preshared_key: presharedKey } = typedFields();
  const order = { action: edited ? "update" : "add", name: name.trim() };
  if (label !== savedFields.label) order.label = withBreaks(label, edited?.settings.label ?? "");
  if (expires !== savedFields.expires) order.expires = expires ? `@${startOf(expires) / 1000}` : "never";
  if (allow !== savedFields.allow) order.allow = allow.trim() || "unrestricted";
  if (addresses.trim()) order.addresses = addresses;
  if (publicKey.trim()) order.public_key = publicKey;
  if (hasPreshared) order.preshared_key = presharedKey.trim() || "generate";
  return order;
}

// The server checks this too, but would answer in its own time zone.
function dateProblem(action) {
  const day = $("edit-expires").value, counts = day !== savedFields.expires || action === "enable";
  const storedMs = edited?.settings.expires_ms, endsMs = day === dayOf(storedMs) ? storedMs : startOf(day);
  return day && counts && endsMs <= Date.now() ? `Access would have ended on ${zonedDate(endsMs)}. Choose a later date, or clear it.` : "";
}

// Deleting text from the list can widen access, which is easy to overlook. Returns the order to ask about, if it does.
function liftedBy(saving) {
  if (saving.allow === "unrestricted") return { ...saving, action: "lift" };
  const typed = saving.allow.toLowerCase().split(/[\s,]+/);
  const lost = edited.settings.allow.filter((entry) => isExcluded(entry) && !typed.includes(entry));
  return lost.length ? { ...saving, action: "include", networks: lost.map((entry) => entry.slice(1)) } : null;
}

// Saves what was typed, and then carries out `action`, if there is one.
function submit(action) {
  if (isChanging || !$("edit-form").reportValidity()) return;
  const problem = dateProblem(action);
  showProblem($("edit"), problem);
  if (problem) return;
  const day = $("edit-expires").value, saving = editorsOrder();
  const orders = [...(!action || isUnsaved() ? [saving] : []), ...(action ? [{ action, name: edited.id }] : [])];
  const endsSooner = day && (!savedFields.expires || day < savedFields.expires);
  const restricts = saving.allow && saving.allow !== "unrestricted";
  const risky = action === "disable" ? orders.at(-1) : restricts ? { ...saving, action: "restrict" } : endsSooner && saving;
  const lifting = edited && saving.allow && liftedBy(saving);
  if (edited?.is_login && risky) confirmChange(risky, true, () => change(orders, true));
  else if (lifting) confirmChange(lifting, false, () => change(orders));
  else change(orders);
}

// The row that opened a dialog may have been redrawn or removed since.
function restoreFocus() {
  if (document.activeElement.checkVisibility() && document.activeElement !== document.body) return;
  if (!(edited && focusClient(edited.id, "edit"))) $("add").focus({ preventScroll: true });
}

guard($("edit"), () => isUnsaved() && DISCARD, closeEditor);
$("add").addEventListener("click", () => openEditor(null));
$("edit-form").addEventListener("input", showFields);
$("edit-form").addEventListener("submit", (event) => { event.preventDefault(); submit(savingAction); });
$("enable").addEventListener("click", () => submit("enable"));
$("disable").addEventListener("click", () => submit("disable"));
$("replace-key").addEventListener("click", () => submit("draft-key"));
$("remove").addEventListener("click", () => confirmChange({ action: "remove", name: edited.id }, edited.is_login));
for (const dialog of document.querySelectorAll("dialog")) dialog.addEventListener("close", restoreFocus);
