// What all dialogs share: opening, asking before something is lost, and reporting an outcome.
let answerYes = null; // what the dialog #confirm does if it is confirmed

function openDialog(dialog) {
  report("");
  showProblem(dialog, "");
  dialog.showModal();
}

const frontDialog = () => [$("confirm"), $("file"), $("edit")].find((dialog) => dialog.open);

function showProblem(dialog, message) {
  const problem = dialog.querySelector(".problem");
  problem.textContent = message;
  if (message) problem.scrollIntoView({ block: "nearest" });
}

function report(message, isProblem = false) {
  $("outcome").firstElementChild.textContent = message;
  $("outcome").lastElementChild.hidden = !message;
  $("outcome").className = isProblem ? "accent" : "";
}

function askFirst({ question, consequence, yes, no = "Cancel", warning = "", isChange = false }, action) {
  answerYes = action;
  $("question").textContent = question;
  $("consequence").textContent = consequence;
  $("confirmed").textContent = yes;
  $("declined").textContent = no;
  $("cuts-you-off").textContent = warning;
  $("cuts-you-off").hidden = !warning;
  $("confirmed").toggleAttribute("data-changes", isChange);
  $("confirmed").disabled = false;
  showControls();
  openDialog($("confirm"));
}

// While `loss()` returns a question, closing the dialog asks it first. `forget` closes it for good, and ends the loss.
// A page cannot refuse a repeated Escape or a phone's back button, so the dialog is opened again instead.
function guard(dialog, loss, forget) {
  dialog.addEventListener("close", () => {
    if (dialog.open) return;
    const question = loss();
    if (!question) return forget();
    $("confirm").close();
    dialog.showModal();
    askFirst(question, () => { $("confirm").close(); forget(); });
  });
  addEventListener("beforeunload", (event) => { if (loss()) event.preventDefault(); });
}

// The browser's own Escape may close a question together with the dialog that it is about.
addEventListener("keydown", (event) => {
  if (event.key !== "Escape" || event.isComposing || !frontDialog()) return;
  event.preventDefault();
  frontDialog().close();
});
$("confirmed").addEventListener("click", () => answerYes());
$("outcome").lastElementChild.addEventListener("click", () => report(""));
for (const dialog of document.querySelectorAll("dialog")) {
  // The second click of a double click may land in the next dialog, where it would confirm or close it unseen.
  const ignoreSecondClick = (event) => {
    if (event.detail > 1 && event.target.tagName === "BUTTON") { event.preventDefault(); event.stopPropagation(); }
  };
  dialog.addEventListener("click", ignoreSecondClick, { capture: true });
  dialog.addEventListener("click", (event) => { if ("close" in event.target.dataset) dialog.close(); });
}
