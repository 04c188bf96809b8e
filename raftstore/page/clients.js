// Shows the table of the WireGuard clients. Their names and labels are only ever set as text. The server searches and
// sorts, and sends one page of rows.
const COLUMNS = {
  name: "Client", address: "Address", state: "State", gateway: "Gateway", endpoint: "Endpoint",
  handshake: "Last handshake", traffic: "Traffic", expires: "Expires",
};
const selection = { sort: "", reversed: false, skip: 0 };
let shownClients = null, shownAs = "";

const query = () => String(new URLSearchParams({ find: $("find").value.trim(), ...selection }));

function putClientsFirst() {
  $("wireguard").hidden = false;
  $("clients-count").before($("search"), $("session"));
  $("search").firstElementChild.textContent = "Search by name, label, address or gateway";
  $("explain").hidden = true;
  const heading = ([column, title]) => {
    const button = make("button", { type: "button", textContent: title });
    button.addEventListener("click", () => sortBy(column));
    return make("th", { scope: "col", className: column }, button);
  };
  $("columns").append(...Object.entries(COLUMNS).map(heading), make("td", { className: "manage" }));
}

// -- choosing the rows -------------------------------------------------------------------------------------------------

// A column is sorted by the first click and reversed by the second. The third brings back the default order.
function sortBy(column) {
  const isSame = selection.sort === column;
  select({ sort: isSame && selection.reversed ? "" : column, reversed: isSame && !selection.reversed, skip: 0 });
  for (const heading of $("columns").children) {
    heading.ariaSort = heading.className !== selection.sort ? null : selection.reversed ? "descending" : "ascending";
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
    const { clients } = await (await fetch("clients?" + asked)).json();
    if (asked !== query()) return;
    shownFind = $("find").value.trim();
    showClients(clients);
  } catch {
    // The next state poll reports the problem.
  }
}

// -- drawing them ------------------------------------------------------------------------------------------------------

function stateOf({ state }) {
  if (state === "waiting") return make("b", { className: "badge", textContent: "waits" });
  const look = { refused: "accent", connected: "" }[state] ?? "soft";
  return make("span", { className: look, textContent: state.replace("_", " ") });
}

function clientRow(client, listedMs) {
  const line = (words, title = "") => words && make("span", { textContent: words, title });
  const below = (words) => make("small", { textContent: words ?? "" });
  const cell = (column, first, ...more) =>
    first ? make("td", { className: column }, first, ...more) : make("td", { className: `${column} soft unknown` }, "–");
  const button = (kind, textContent) => {
    const made = make("button", { type: "button", textContent });
    Object.assign(made.dataset, { kind, client: client.id });
    return made;
  };
  const { handshake_ms: handshakeMs, expires_ms: expiresMs, addresses: [address, ...moreAddresses] } = client;
  const handshake = handshakeMs && `${lasting(Math.floor((listedMs - handshakeMs) / 1000) * 1000)} ago`;
  const expiry = expiresMs && (expiresMs > listedMs ? `in ${lasting(expiresMs - listedMs)}` : `${lasting(listedMs - expiresMs)} ago`);
  const edit = shown.can_manage ? Object.assign(button("edit", "Edit"), { ariaLabel: `Edit ${client.id}` }) : "";
  return make("tr", {},
    make("th", { scope: "row" }, button("explain", client.label ?? client.id), below(client.label && client.id)),
    cell("address", line(address), ...moreAddresses.map(below)),
    cell("state", stateOf(client), below(client.problem)),
    cell("gateway", client.gateway && make("span", {}, swatch(client.gateway), client.gateway)),
    cell("endpoint", client.endpoint), // An IPv6 address may have to wrap.
    cell("handshake", line(handshake, handshakeMs && zonedClock(handshakeMs))),
    cell("traffic", line(client.received && `${client.received} received`, "at this gateway, since the client moved to it"), below(`${client.sent} sent`)),
    cell("expires", line(expiry, expiresMs && new Date(expiresMs).toString())),
    make("td", { className: "manage" }, edit));
}

function clientCount({ listed_ms: listedMs, problem, total, found, rows }) {
  const why = shown.is_sure ? `: ${problem}` : " without a majority.";
  if (listedMs === null) return problem ? `The clients cannot be listed${why}` : "Loading the clients.";
  const all = `${counted(total)} ${total === 1 ? "client" : "clients"}`;
  return [
    `${found < total ? `${counted(found)} of ${all}` : all}, as of ${zonedClock(listedMs)}.`,
    rows.some((row) => row.state === "unknown") && "A state is unknown while the client's gateway does not report it.",
    problem && shown.is_sure && `They cannot be listed now: ${problem}`,
  ].filter(Boolean).join(" ");
}

function focusClient(id, kind) {
  const button = $("clients").querySelector(`[data-kind="${kind}"][data-client="${CSS.escape(id)}"]`);
  button?.focus({ preventScroll: true });
  return button !== null;
}

function showClients(clients) {
  const showing = JSON.stringify([clients, data.nodes, shown.is_sure]);
  if (!clients || showing === shownAs) return; // Replacing the rows would clear the user's selection.
  shownClients = clients;
  shownAs = showing;
  const { rows, skip, found } = clients, focused = document.activeElement?.dataset;
  $("clients-count").textContent = clientCount(clients);
  $("clients-table").hidden = !rows.length;
  $("clients").replaceChildren(...rows.map((client) => clientRow(client, clients.listed_ms)));
  if (focused?.client) focusClient(focused.client, focused.kind);
  $("pages").hidden = rows.length === found;
  $("pages").querySelector("span").textContent = `${counted(skip + 1)} to ${counted(skip + rows.length)} of ${counted(found)}`;
  $("previous").ariaDisabled = String(skip === 0);
  $("next").ariaDisabled = String(skip + rows.length === found);
}

$("previous").addEventListener("click", () => turnPage(-1));
$("next").addEventListener("click", () => turnPage(1));
$("clients").addEventListener("click", ({ target: { dataset } }) => {
  if (dataset.kind === "explain") explain(dataset.client);
  if (dataset.kind === "edit") openEditor(shownClients.rows.find((row) => row.id === dataset.client));
});
