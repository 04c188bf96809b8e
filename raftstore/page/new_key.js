// The second step of replacing a key. The dialog #file already has the new file, and says whether it is in effect.
// Each stage has a verdict, its explanation, and the labels of the buttons that commit and close, if it has them.
const STAGES = {
  draft: ["This file is not in effect yet.", "Save or scan it, and then replace the key. Until then, the current file keeps working.", "Replace the key", "Cancel"],
  sent: ["The key is being replaced.", "Keep both files until that is confirmed.", "", ""],
  unknown: ["This file may be in effect.", "Keep both files, and try this one first. It is safe to try replacing the key again.", "Try again", "Close"],
  done: ["This file is in effect.", "The previous one no longer works.", "", "Done"],
};
const DISABLED_STAGES = { // These replace the verdict and the explanation.
  draft: ["This file is not in effect yet.", "Save or scan it, and then replace the key. The client is disabled, and stays so."],
  done: ["The key is replaced, but the client is still disabled.", "To let it connect with this file, use its switch. The previous file never works again."],
};
const OWN_STAGES = {
  draft: "You are logged in through this client, so replacing its key cuts you off. Save the file now, but switch to it only after the key is replaced.",
  sent: "Your tunnel stops now, so the confirmation may not arrive. Switch to the new file.",
  unknown: "No confirmation is expected while your tunnel is down. Switch to the new file, and log in again if necessary.",
  done: "Switch to the new file to get your tunnel back.",
};

let newKey = null; // { name, ticket, stage, isOwn, isDisabled }, or null if the dialog shows a new client or is closed

function beginNewKey(name, ticket, isOwn, isDisabled) {
  newKey = ticket ? { name, ticket, stage: "draft", isOwn, isDisabled } : null;
  showNewKey();
}

const mustSaveFirst = () => newKey.isOwn && !file.isSaved;

function showNewKey() {
  const stage = newKey ? STAGES[newKey.stage] : ["", "", "", "Done"], [, , commit, close] = stage;
  const [verdict, explanation] = (newKey?.isDisabled && DISABLED_STAGES[newKey.stage]) || stage;
  const texts = { "own-key": newKey?.isOwn ? OWN_STAGES[newKey.stage] : "", commit, "close-file": close };
  for (const [id, text] of Object.entries(texts)) showText(id, text);
  $("effect").hidden = !newKey;
  showText("effect-verdict", verdict);
  showText("effect-explanation", explanation);
  $("commit").disabled = Boolean(newKey) && (mustSaveFirst() || Boolean(whyNoChanges));
}

async function commitKey() {
  const key = newKey, before = key.stage, problem = $("file").querySelector(".problem");
  key.stage = "sent";
  problem.textContent = "";
  showNewKey();
  $("download").focus({ preventScroll: true });
  const result = await sendOrGiveUp({ action: "commit-key", name: key.name, ticket: key.ticket });
  ask();
  if (newKey !== key) return;
  key.stage = result.outcome === "failed" ? before : result.outcome; // A failure does not undo an earlier attempt.
  if (result.outcome === "done") key.isDisabled = result.stays_disabled;
  (result.outcome === "done" ? $("file-message") : problem).textContent = result.message;
  showNewKey();
  $("close-file").scrollIntoView({ block: "nearest" });
}

function endNewKey() {
  if (newKey?.stage === "draft") report(`The key of ${newKey.name} was not replaced. The new file does not work, so discard it.`);
  if (["sent", "unknown"].includes(newKey?.stage)) report(`The key of ${newKey.name} may have been replaced. If neither file works, replace it again.`, true);
  newKey = null;
}

$("commit").addEventListener("click", commitKey);
