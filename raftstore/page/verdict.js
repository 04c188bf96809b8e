// The top of the page: the verdict, its advice, and whether the rest of the page is up to date.
const DEGRADED = 6; // an exit status of `raftstore status`

// `severity` chooses the color. Without the cluster's verdict it is "unknown".
function say(severity, sentence, advice) {
  document.body.dataset.severity = severity;
  if ($("sentence").textContent !== sentence) {
    const unbroken = (word) => (word === " " ? word : make("span", { textContent: word })); // Names contain hyphens.
    $("sentence").replaceChildren(...sentence.split(/( )/).map(unbroken));
    document.title = sentence;
  }
  showText("advice", advice);
}

function showVerdict(state, previous) {
  say(state.severity, state.headline + ".", state.advice && state.advice + (state.command ? ":" : "."));
  $("command").hidden = !state.command;
  $("command").firstElementChild.textContent = state.command;
  $("last-resort").hidden = !state.last_resort.length;
  if (String(state.last_resort) !== String(previous?.last_resort)) $("steps").replaceChildren(...state.last_resort.map(step));
  showNotes(state, previous);
  const since = state.sure_ms ? `The cluster last had one at ${zonedClock(state.sure_ms)}.` : "";
  const warning = `Nothing can be changed without a majority, and the lists below may be stale. ${since}`;
  showText("stale", state.is_sure ? "" : warning.trim());
}

function showNoVerdict(sentence, advice) {
  say("unknown", sentence, advice);
  $("command").hidden = $("last-resort").hidden = $("details").hidden = true;
  showText("stale", shown ? `The lists below are from ${zonedClock(shown.sure_ms ?? shown.now_ms)}.` : "");
}

// Commands stand between backticks.
const step = (words) => make("li", {}, ...words.split("`").map((part, place) => (place % 2 ? make("code", {}, part) : part)));

// A VPN's clients come first, so its remarks are folded unless the advice may refer to them. The user can overrule that.
function showNotes({ notes, clients, exit_code: exitCode }, previous) {
  $("details").hidden = !notes.length;
  if (exitCode !== previous?.exit_code) $("details").open = !clients || exitCode === DEGRADED;
  $("details").firstElementChild.textContent = notes.length === 1 ? "1 remark" : `${notes.length} remarks`;
  $("notes").replaceChildren(...notes.map((note) => make("li", { textContent: note })));
}

$("command").lastElementChild.addEventListener("click", async (event) => {
  await navigator.clipboard.writeText(shown.command);
  event.target.textContent = "Copied";
  setTimeout(() => { event.target.textContent = "Copy"; }, 1500);
});
