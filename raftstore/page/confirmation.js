// Withdraws a reassuring verdict when the leases behind it run out. `confirmation.py` says why.
const VALID_MIN_MS = 1000; // A shorter lease counts as this long, to spare the nodes.
const ROUND_TRIPS_MIN = 3; // So does one that is shorter than this many round trips, or a slow link would hide each verdict.
const CONFIRM_EVERY_MAX_MS = 1000;

let reassuring = null; // the state whose verdict needs confirmation
let isConfirmed = true, isConfirming = false, lapseTimer = 0, confirmTimer = 0;

// Shows the verdict of a new state, unless the end of a lease has overtaken it. A state never confirms itself, because
// its answers may be seconds old.
function showConfirmed(state, previous) {
  const wasAsking = reassuring !== null;
  reassuring = state.severity !== "outage" && state.lease_holders.length ? state : null;
  if (!previous) lapseIn(CONFIRM_EVERY_MAX_MS + VALID_MIN_MS);
  showVerdict(state, previous);
  if (reassuring && !isConfirmed) {
    if (wasAsking) lapse();
    else showNoVerdict("Confirming the leases.", ""); // as after a pause, which is no reason for alarm
  }
  confirmLeases();
}

function lapseIn(ms) {
  clearTimeout(lapseTimer);
  lapseTimer = setTimeout(lapse, ms);
}

function lapse() {
  isConfirmed = false;
  if (!reassuring) return;
  if (document.hidden) pause();
  else showNoVerdict("The leases are unconfirmed.", `A node has lost its lease or is silent, so the ${subject()} may be down. Asking all nodes again.`);
}

async function confirmLeases() {
  if (isConfirming || !reassuring || document.hidden) return;
  isConfirming = true;
  clearTimeout(confirmTimer);
  const holders = reassuring.lease_holders, began = performance.now();
  const asked = new URLSearchParams(holders.map((node) => ["node", node]));
  const validMs = await read("leases?" + asked).then((answer) => answer.json()).then((found) => found.valid_ms, () => null);
  const spanMs = Math.max(validMs ?? 0, VALID_MIN_MS, ROUND_TRIPS_MIN * (performance.now() - began));
  isConfirming = false;
  confirmTimer = setTimeout(confirmLeases, Math.min(spanMs / ROUND_TRIPS_MIN, CONFIRM_EVERY_MAX_MS));
  if (validMs === 0 && String(holders) === String(reassuring?.lease_holders)) lapse();
  if (!validMs || !reassuring) return;
  lapseIn(spanMs);
  if (!isConfirmed) showVerdict(reassuring, reassuring);
  isConfirmed = true;
}
