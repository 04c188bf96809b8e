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
