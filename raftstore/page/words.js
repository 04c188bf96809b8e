// Helpers that create elements and format times. Times are in the browser's time zone.
const $ = (id) => document.getElementById(id);
const make = (tag, props = {}, ...children) => {
  const made = Object.assign(document.createElement(tag), props);
  made.append(...children);
  return made;
};

const CLOCK = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" });
const ZONE = new Intl.DateTimeFormat("en-GB", { timeZoneName: "short" });
const clock = (ms) => CLOCK.format(ms);
const zone = (ms) => ZONE.formatToParts(ms).find((part) => part.type === "timeZoneName").value;
const zonedClock = (ms) => `${clock(ms)} ${zone(ms)}`;
const counted = (number) => number.toLocaleString("en-GB");

function lasting(ms) {
  const seconds = Math.max(ms, 0) / 1000;
  if (seconds < 120) return `${seconds < 10 ? Number(seconds.toFixed(1)) : Math.round(seconds)} s`;
  if (seconds < 7200) return `${Math.round(seconds / 60)} min`;
  return seconds < 172800 ? `${Math.round(seconds / 3600)} h` : `${Math.round(seconds / 86400)} days`;
}

// Ages are counted on the server's clock, because the browser's may differ.
let serverAheadMs = 0;
const serverNowMs = () => Date.now() + serverAheadMs;
const ago = (ms) => `${lasting(Math.floor((serverNowMs() - ms) / 1000) * 1000)} ago`;
const dueIn = (ms) => (ms > serverNowMs() ? `in ${lasting(ms - serverNowMs())}` : ago(ms));

// Programs get the state "no quorum", but the page says "majority" everywhere.
const inWords = (state) => state.replace("no quorum", "no majority").replace(/(^|: )gone$/, "$1unreachable");

// A label may be written from right to left. These keep it from reordering the text around it.
const labelOf = (label) => make("bdi", { textContent: label });
const isolated = (label) => `\u2068${label}\u2069`;

const DAY = new Intl.DateTimeFormat("en-GB", { dateStyle: "medium" });
const dated = (ms) => DAY.format(ms);
const zonedDate = (ms) => `${dated(ms)} at ${clock(ms).slice(0, 5)} ${zone(ms)}`;

// Setting the same text again would make a screen reader repeat it, and would clear the user's selection.
function showText(id, words) {
  $(id).hidden = !words;
  if ($(id).textContent !== words) $(id).textContent = words;
}
