// Shows the table of the WireGuard clients. Their names and labels are only ever set as text.
let shownClients = "";

function expiry({ expires_ms: ms, state }, listedMs) {
  if (!ms) return "";
  const past = `${state === "expired" ? "" : "expired "}${lasting(listedMs - ms)} ago`;
  return make("small", { textContent: ms > listedMs ? `expires in ${lasting(ms - listedMs)}` : past, title: new Date(ms).toString() });
}

function clientRow(client, listedMs) {
  const cell = (content, props = {}) => make("td", { className: content ? "" : "soft unknown", ...props }, ...(content ? [content].flat() : ["–"]));
  const name = make("button", { type: "button", textContent: client.label ?? client.id });
  name.dataset.client = client.id;
  const details = [client.label && client.id, ...client.addresses].filter(Boolean).join(" · ");
  const state = client.state === "waiting" ? make("b", { className: "badge", textContent: "waits" }) :
    make("span", { className: client.state === "refused" ? "accent" : "", textContent: client.state.replace("_", " ") });
  const handshake = client.handshake_ms;
  return make("tr", {},
    make("th", { scope: "row" }, name, make("small", { textContent: details })),
    cell([state, make("small", { textContent: client.problem ?? "" }), expiry(client, listedMs)]),
    cell(client.gateway && [swatch(client.gateway), client.gateway]),
    cell(client.endpoint),
    cell(handshake && `${lasting(Math.floor((listedMs - handshake) / 1000) * 1000)} ago`, { title: handshake ? zonedClock(handshake) : "" }),
    cell(client.received && [make("span", { textContent: `${client.received} received` }), make("small", { textContent: `${client.sent} sent` })],
      { title: "at this gateway, since the client moved to it" }));
}

function clientCount({ listed_ms: listedMs, problem, total, found, rows }) {
  if (listedMs === null) return problem ? `The clients cannot be listed: ${problem}` : "Loading the clients.";
  const all = `${counted(total)} ${total === 1 ? "client" : "clients"}`;
  return [
    `${found < total ? `${counted(found)} of ${all}` : all}, as of ${zonedClock(listedMs)}.`,
    rows.length < found && `The first ${rows.length} are shown. Use the search to find the others.`,
    rows.some((row) => row.state === "unknown") && "A state is unknown while the client's gateway does not report it.",
    problem && `They cannot be listed now: ${problem}`,
  ].filter(Boolean).join(" ");
}

function showClients(clients) {
  $("wireguard").hidden = !clients;
  const told = JSON.stringify([clients, data.nodes]);
  if (!clients || told === shownClients) return; // Replacing the rows would clear the user's selection.
  shownClients = told;
  const focused = document.activeElement?.dataset?.client;
  $("clients-count").textContent = clientCount(clients);
  $("clients-box").hidden = !clients.rows.length;
  $("clients").replaceChildren(...clients.rows.map((client) => clientRow(client, clients.listed_ms)));
  if (focused) $("clients").querySelector(`[data-client="${CSS.escape(focused)}"]`)?.focus({ preventScroll: true });
}
