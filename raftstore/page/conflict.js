// Tells the user what somebody else has changed, after the server has refused to undo that. `settings.py` compares.

// Names every difference, because the next attempt counts all of them as seen.
function differences(seen, current) {
  const sentences = {
    key: () => "It has another key.",
    addresses: (addresses) => `Its address is now ${addresses.join(", ") || "none"}.`,
    access: (access) => `It is now ${access}.`,
    label: (label) => (label ? `Its label is now "${isolated(withSymbols(label))}".` : "It no longer has a label."),
    expires_ms: (ms) => (ms ? `Its expiry date is now ${zonedDate(ms)}.` : "It no longer expires."),
    allow: (allow) => aboutOtherList(seen.allow, allow),
  };
  const hasChanged = ([field]) => JSON.stringify(seen[field]) !== JSON.stringify(current[field]);
  return Object.entries(sentences).filter(hasChanged).map(([field, words]) => words(current[field])).join(" ");
}

function aboutOtherList(before, now) {
  if (!now.length) return "It is no longer restricted.";
  const removed = before.filter((entry) => !now.includes(entry));
  const loss = removed.length ? `, so ${removed.join(", ")} ${removed.length === 1 ? "was" : "were"} removed` : "";
  return `Its allowed destinations are now ${now.join(", ")}${loss}.`;
}

function showConflict(current, message) {
  $("confirm").close();
  noteChanged(current);
  const advice = isUnsaved() ? "What you typed is still here. Check it, because saving it replaces their change." : "Try again if you still want to.";
  showProblem($("edit"), `${message} ${advice}`);
  $("edit").querySelector(".problem").focus(); // Otherwise a repeated Enter would save unseen.
}
