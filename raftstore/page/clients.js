// Shows the table of the WireGuard clients. Their names and labels are only ever set as text. The server searches and
// sorts, and sends one page of rows.
const COLUMNS = {
  name: "Client", address: "Address", state: "State", gateway: "Gateway", endpoint: "Endpoint",
  handshake: "Last handshake", traffic: "Traffic", expires: "Expires",
};
const selection = { sort: "", reversed: false, skip: 0 };
const COUNT_EVERY_MS = 1000;
let shownClients = null, shownAs = "";
let counters = []; // Each updates one age in the rows.

const query = () => String(new URLSearchParams({ find: $("find").value.trim(), ...selection }));

const isWithdrawn = ({ state }) => ["disabled", "expired"].includes(state);
const isExcluded = (entry) => entry.startsWith("!"); // of an access list
const hasExpired = ({ state, expires_ms: expiresMs }) => state === "expired" || (Boolean(expiresMs) && expiresMs <= Date.now());

function putClientsFirst() {
  $("wireguard").hidden = false;
  $("sort").before($("search"));
  $("clients-table").before($("session"));
  $("search").firstElementChild.textContent = "Search by name, label, address, destination or gateway";
  $("find").placeholder = "Search clients";
  $("explain").hidden = true;
  const heading = ([column, title]) => {
    const button = make("button", { type: "button", textContent: title });
    button.addEventListener("click", () => cycleOrder(column));
    return make("th", { scope: "col", className: column }, button);
  };
  $("columns").append(...Object.entries(COLUMNS).map(heading), make("td", { className: "manage" }));
  $("sort").append(...Object.entries(COLUMNS).map(([column, title]) => make("option", { value: column, className: column }, title)));
}

// -- choosing the rows -------------------------------------------------------------------------------------------------

// A column is sorted by the first click and reversed by the second. The third brings back the default order.
function cycleOrder(column) {
  const isSame = selection.sort === column;
  sortBy(isSame && selection.reversed ? "" : column, isSame && !selection.reversed);
}

function sortBy(sort, reversed) {
  select({ sort, reversed, skip: 0 });
  $("sort").value = sort;
  for (const heading of $("columns").children) {
    heading.ariaSort = heading.className !== sort ? null : reversed ? "descending" : "ascending";
  }
}

async function turnPage(by) {
  const skip = shownClients.skip + by * shownClients.per_page;
  if (skip < 0 || skip >= shownClients.found) return;
  await select({ skip });
  $("clients").querySelector("button")?.focus();
}

async function select(changes) {
  Object.assign(selection, changes);
  const asked = query();
  try {
    const { clients } = await (await read("clients?" + asked)).json();
    if (asked !== query()) return;
    shownFind = $("find").value.trim();
    showClients(clients);
  } catch {
    // The next state poll reports the problem.
  }
}

// -- drawing them ------------------------------------------------------------------------------------------------------

// Only faults are red. A client that its gateway does not report is at least known to be enabled.
function stateOf({ state }) {
  if (state === "waiting") return make("b", { className: "badge", textContent: "waits" });
  const look = { refused: "accent", connected: "dot live" }[state] ?? "dot soft";
  return make("span", { className: look, textContent: state === "unknown" ? "enabled" : state.replace("_", " ") });
}

// It may wrap only after a colon, so never inside a number.
const endpointOf = (endpoint) => make("span", {}, ...endpoint.split(/(?<=:)/).map((part) => make("span", {}, part)));

function rowButton(client, kind, properties, ...children) {
  const button = make("button", { type: "button", ...properties }, ...children);
  Object.assign(button.dataset, { kind, client: client.id });
  return button;
}

function controlsOf(client) {
  const controls = [
    rowButton(client, "toggle", { role: "switch", ariaChecked: String(!isWithdrawn(client)), ariaLabel: `${client.id} is enabled`, title: isWithdrawn(client) ? "Enable" : "Disable" }),
    rowButton(client, "edit", { ariaLabel: `Edit ${client.id}` }, "Edit"),
  ];
  for (const control of controls) control.dataset.changes = "";
  return make("div", {}, ...controls);
}

// An age keeps counting while no new list arrives, as in an outage.
function counting(element, words) {
  const update = () => { if (element.textContent !== words()) element.textContent = words(); };
  counters.push(update);
  update();
  return element;
}

function clientRow(client) {
  const line = (words, title = "") => words && make("span", { textContent: words, title });
  const below = (words) => make("small", { textContent: words ?? "" });
  const cell = (column, first, ...more) =>
    first ? make("td", { className: column }, first, ...more) : make("td", { className: `${column} soft unknown` }, "–");
  const { handshake_ms: handshakeMs, expires_ms: expiresMs, addresses: [address, ...moreAddresses] } = client;
  const handshake = handshakeMs && counting(make("span", { title: zonedDate(handshakeMs) }), () => ago(handshakeMs));
  const expiry = expiresMs && counting(make("small"), () => dueIn(expiresMs));
  const received = client.state !== "never_seen" && client.received && `${client.received} received`;
  const restriction = client.settings.allow.length ? make("small", {}, rowButton(client, "restriction", { title: client.settings.allow.join(", ") }, "restricted")) : "";
  return make("tr", { className: isWithdrawn(client) ? "withdrawn" : "" },
    make("th", { scope: "row" }, rowButton(client, "explain", {}, labelOf(client.label ?? client.id)), below(client.label && client.id)),
    cell("address", line(address), ...moreAddresses.map(below)),
    cell("state", stateOf(client), below(client.problem), restriction),
    cell("gateway", client.gateway && make("span", {}, swatch(client.gateway), client.gateway)),
    cell("endpoint", client.endpoint && endpointOf(client.endpoint)),
    cell("handshake", handshake),
    cell("traffic", line(received, "at this gateway, since the client moved to it"), below(`${client.sent} sent`)),
    cell("expires", line(expiresMs && dated(expiresMs), expiresMs && zonedDate(expiresMs)), expiry),
    make("td", { className: "manage" }, shown.can_manage ? controlsOf(client) : ""));
}

function clientCount({ listed_ms: listedMs, problem, total, found, rows }) {
  const why = shown.is_sure ? `: ${problem}` : " without a majority.";
  if (listedMs === null) return problem ? `The clients cannot be listed${why}` : "Loading the clients.";
  const all = `${counted(total)} ${total === 1 ? "client" : "clients"}`;
  return [
    `${found < total ? `${counted(found)} of ${all}` : all}, as of ${zonedClock(listedMs)}.`,
    rows.some((row) => row.state === "unknown") && "Those shown as enabled have no details now. A gateway reports only its 1,000 most active clients.",
    problem && shown.is_sure && `They cannot be listed now: ${problem}`,
  ].filter(Boolean).join(" ");
}

function focusClient(id, kind) {
  const button = $("clients").querySelector(`[data-kind="${kind}"][data-client="${CSS.escape(id)}"]`);
  button?.focus({ preventScroll: true });
  return button !== null;
}

// The next list may take seconds. Until then the editor would take the user's own change for somebody else's.
function updateRow(id, settings) {
  const row = shownClients?.rows.find((each) => each.id === id);
  if (row) row.settings = { ...row.settings, ...settings };
}

function showClients(clients) {
  const showing = JSON.stringify([clients, data.nodes, shown.is_sure]);
  if (!clients || showing === shownAs) return; // Replacing the rows would clear the user's selection.
  if ($("clients").matches(":active")) return; // It would also swallow a click that has begun. The next poll shows them.
  shownClients = clients;
  shownAs = showing;
  const { rows, skip, found } = clients, focused = document.activeElement?.dataset;
  $("clients-count").textContent = clientCount(clients);
  $("clients-table").hidden = !rows.length;
  counters = [];
  $("clients").replaceChildren(...rows.map(clientRow));
  showControls();
  if (focused?.client) focusClient(focused.client, focused.kind);
  $("pages").hidden = rows.length === found;
  $("pages").querySelector("span").textContent = `${counted(skip + 1)} to ${counted(skip + rows.length)} of ${counted(found)}`;
  $("previous").ariaDisabled = String(skip === 0);
  $("next").ariaDisabled = String(skip + rows.length === found);
}

setInterval(() => counters.forEach((update) => update()), COUNT_EVERY_MS);
$("previous").addEventListener("click", () => turnPage(-1));
$("next").addEventListener("click", () => turnPage(1));
$("sort").addEventListener("change", () => sortBy($("sort").value, $("sort").value === "traffic"));
$("clients").addEventListener("click", ({ target, detail: clicks }) => {
  const { kind, client: id } = target.closest("button")?.dataset ?? {};
  const client = shownClients.rows.find((row) => row.id === id);
  if (["explain", "restriction"].includes(kind)) explain(id);
  if (kind === "edit") openEditor(client);
  if (kind === "toggle" && clicks <= 1) toggle(client); // A double click must not switch it back.
});
