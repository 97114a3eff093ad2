// The address holds the run's ID, and the server holds everything else. So a reload just reads the stream again.
// Text from the user or the model is only ever assigned to textContent. All URLs are relative, so any path prefix works.

const $ = id => document.getElementById(id);
const run = new URLSearchParams(location.search).get("run");
const newID = () => crypto.getRandomValues(new BigUint64Array(2)).join("-");
const labels = {
  research: "Researching…",
  draft: "Writing the draft…",
  budget: "Waiting for a higher budget",
  review: "Waiting for your approval",
  publish: "Publishing…",
  discard: "Discarding the draft…",
  done: "Done",
  cancelled: "Cancelled",
  "timed out": "Timed out",
  failed: "Failed",
  unreadable: "This run cannot be shown",
};

// put reports whether the request has succeeded. Otherwise it shows the error, unless the run has ended meanwhile.
async function put(id, verb, body, action = verb) {
  $("error").textContent = "";
  try {
    const response = await fetch(`runs/${encodeURIComponent(id)}/${verb}`, {method: "PUT", body});
    if (!response.ok) throw new Error(await response.text());
    return true;
  } catch (error) {
    if (!$("status").dataset.outcome) $("error").textContent = `Could not ${action}: ${error.message}`;
    return false;
  }
}

function showForm() {
  let id; // stays the same for a double click or a retry, which therefore starts no second run
  $("ask").oninput = window.onpageshow = () => id = null;
  $("ask").onsubmit = async event => {
    event.preventDefault();
    const started = id ??= newID();
    if (await put(started, "start", new URLSearchParams(new FormData($("ask"))))) location.search = `?run=${started}`;
  };
  $("ask").hidden = false;
}

function showRun() {
  for (const verb of ["approve", "reject", "cancel"]) $(verb).onclick = () => put(run, verb);
  let key; // stays the same for a retry, which therefore gets the first answer
  $("budget").oninput = () => key = null;
  $("budget").onsubmit = async event => {
    event.preventDefault();
    key ??= newID();
    if (await put(run, "budget", new URLSearchParams({credits: $("credits").value, key}), "confirm the budget")) $("budget").reset();
  };
  $("run").hidden = false;
  follow();
  pollState();
}

// The state can change without an event, as when another tab changes the budget.
async function pollState() {
  const isFinal = $("status").dataset.outcome;
  const {state} = await fetch(`runs/${encodeURIComponent(run)}`).then(response => response.json()).catch(() => ({}));
  if (state) $("spent").textContent = `Spent ${state.spent} of ${state.budget} credits`;
  if (!isFinal) setTimeout(pollState, 1000);
}

// After a dropped connection, an EventSource reconnects by itself and sends Last-Event-ID.
function follow() {
  const events = new EventSource(`runs/${encodeURIComponent(run)}/events`);
  events.addEventListener("open", () => $("draft").replaceChildren(), {once: true}); // the stream begins at its first item
  events.onopen = () => $("connection").textContent = "";
  events.onerror = () => {
    $("connection").textContent = "Reconnecting…";
    if (events.readyState === EventSource.CLOSED) setTimeout(follow, 1000); // it stops at an HTTP error, such as a proxy's 502
  };
  events.onmessage = message => {
    const event = JSON.parse(message.data);
    if (event.outcome) events.close();
    render(event);
  };
}

function render({stage, question, text, attempt, discard, outcome, detail}) {
  if (question) $("question").textContent = question;
  if (text) {
    const piece = document.createElement("span");
    piece.dataset.attempt = attempt;
    piece.textContent = text;
    $("draft").append(piece);
  }
  if (discard) $("draft").querySelectorAll(`[data-attempt="${attempt}"]`).forEach(piece => piece.remove());
  if (stage || outcome) {
    const focused = document.activeElement;
    $("status").textContent = labels[stage ?? outcome];
    $("reject").hidden = stage !== "review";
    $("approve").hidden = stage !== "review" || !$("draft").textContent; // an older process does not send the writer's text
    $("cancel").hidden = !["research", "draft", "budget", "review"].includes(stage);
    $("budget").hidden = $("cancel").hidden;
    if (focused.closest("[hidden]")) $("status").focus(); // a keyboard user keeps their place
  }
  if (outcome) {
    $("status").dataset.outcome = outcome;
    $("detail").textContent = detail ?? "";
    $("error").textContent = "";
    $("again").hidden = false;
  }
}

if (run) showRun();
else showForm();
