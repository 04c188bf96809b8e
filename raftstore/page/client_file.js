// The dialog that shows a client's file. A private key exists only in there, and is wiped when the dialog closes.
const QR_PIXELS = 360; // roughly, because each module gets a whole number of pixels
const DOWNLOAD_MS = 10000; // how long the browser gets to start saving a file
const ONLY_COPY = {
  question: "Close the only copy of this key?", yes: "Close it", no: "Go back",
  consequence: "Close it only if you have scanned or copied it. Otherwise the client needs a new key.",
};
const KEY_IN_FLIGHT = {
  question: "Close this file before its key is confirmed?", yes: "Close it", no: "Go back",
  consequence: "It may become the only one that works, so close it only if you have saved or scanned it.",
};

let file = null; // { name, hasKey, isSaved }, or null while the dialog is closed

function showFile(order, { message, configuration, qr, ticket, file_name: name, stays_disabled: isDisabled }, isOwn) {
  file = { name, hasKey: !order.public_key, isSaved: false };
  $("file-heading").textContent = order.name;
  $("file-message").textContent = message;
  $("shown-once").hidden = !file.hasKey;
  $("lacks-key").hidden = file.hasKey;
  $("configuration").textContent = configuration;
  $("configuration").parentElement.open = !qr;
  $("download").textContent = `Save ${name}`;
  $("qr").hidden = !qr;
  if (qr) drawCode(qr);
  beginNewKey(order.name, ticket, isOwn, isDisabled);
  openDialog($("file"));
}

// It is black on white in the dark theme too, because the Android app cannot read an inverted code.
function drawCode(rows) {
  const size = Math.max(Math.floor(Math.min(QR_PIXELS, innerWidth - 70) / rows.length), 2), pen = $("qr").getContext("2d");
  $("qr").width = $("qr").height = size * rows.length;
  rows.forEach((row, y) => row.forEach((isBlack, x) => {
    pen.fillStyle = isBlack ? "#000" : "#fff";
    pen.fillRect(x * size, y * size, size, size);
  }));
}

function saveFile() {
  const href = URL.createObjectURL(new Blob([$("configuration").textContent], { type: "application/octet-stream" }));
  make("a", { href, download: file.name }).click();
  setTimeout(() => URL.revokeObjectURL(href), DOWNLOAD_MS);
  file.isSaved = true;
  showNewKey();
}

function lossOfFile() {
  if (newKey?.stage === "draft") return null; // The client keeps its current key.
  if (["sent", "unknown"].includes(newKey?.stage)) return KEY_IN_FLIGHT;
  return file?.hasKey && !file.isSaved && ONLY_COPY;
}

function closeFile() {
  endNewKey();
  file = null;
  $("configuration").textContent = "";
  $("qr").width = $("qr").height = 0;
  $("file").close();
}

guard($("file"), lossOfFile, closeFile);
$("download").addEventListener("click", saveFile);
addEventListener("pagehide", closeFile);
