// Fills the page's panels with HTML from `dray web`, polls them, and confirms actions.
// The server escapes all values; error messages are plain text and are set as text.

const RETRY_INTERVAL_S = 2;
const RETRY_INTERVAL_S_MAX = 15;
const CHOICE_DELAY_S = 0.4;
const STALL_TIMEOUT_S = 10;
const PAUSE_CHECK_INTERVAL_S = 0.25;
const NO_RESPONSE = "The dashboard's server does not respond.";
const SCROLLABLE = ".scroll, section.text";
const FOCUSABLE = "a, button, input:not([type=hidden]), select, summary, [tabindex]";
const dialog = document.querySelector("dialog");
const confirmButton = document.querySelector("#confirm");
const progress = document.querySelector("#progress");

class Unreachable extends Error {}

async function send(method, url, token = localStorage.token) {
  let response, text;
  try {
    response = await fetch(url, { method, headers: { Authorization: `Bearer ${token}` } });
    if (response.ok) return response;
    text = await response.text();
  } catch {
    throw new Unreachable(NO_RESPONSE);
  }
  if (response.status === 401 || response.status === 503) throw new Unreachable(text || NO_RESPONSE);
  const message = response.status === 403 ? `Refused: ${text}` : text || `HTTP status ${response.status}`;
  throw Object.assign(new Error(message), { status: response.status });
}

async function request(method, url, token) {
  return (await send(method, url, token)).text();
}

function showError(element, message = "") {
  if (element.textContent !== message) element.textContent = message;
  element.hidden = !message;
}

// Returns what the user is doing that an update would disturb; empty: nothing.
function describeUse(content) {
  const [selection, input] = [getSelection(), content.querySelector("input:focus")];
  if (dialog.open) return "the dialog is open";
  if (selection.type === "Range" && selection.containsNode(content, true) && !input) return "text is selected";
  if (input && input.value !== input.defaultValue) return "you type";
  if (content.querySelector(".log")?.scrollTop < -1) return "you read earlier lines";
  return content.querySelector(":active") ? "you click" : "";
}

// Marks a panel as paused for as long as it is in use.
async function pause(panel, content) {
  for (let use; (use = describeUse(content)); await waitForUpdate(PAUSE_CHECK_INTERVAL_S)) {
    panel.dataset.paused = `Paused while ${use}`;
  }
  delete panel.dataset.paused;
}

// Keeps long values open, and the focus on the same control even if its row has moved. If that is
// gone, the panel gets the focus, never another button.
function replaceContent(content, html) {
  const identify = (element) =>
    element.outerHTML.slice(0, 200) + (element.form ? new URLSearchParams(new FormData(element.form)) : "");
  const key = (element) => (element.matches("[tabindex]") ? element.className : element.href ?? (element.name || identify(element)));
  const focused = content.contains(document.activeElement) && key(document.activeElement);
  const { scrollLeft, scrollTop } = content.querySelector(SCROLLABLE) ?? {};
  const opened = new Set([...content.querySelectorAll("details[open]")].map((details) => details.textContent));
  content.innerHTML = html;
  for (const details of content.querySelectorAll("details")) details.open ||= opened.has(details.textContent);
  if (scrollLeft || scrollTop) content.querySelector(SCROLLABLE)?.scrollTo(scrollLeft, scrollTop);
  if (!focused) return;
  content.tabIndex = -1;
  ([...content.querySelectorAll(FOCUSABLE)].find((element) => key(element) === focused) ?? content).focus({ preventScroll: true });
}

// Resolves after some seconds, or once an action has changed the cluster.
function waitForUpdate(seconds) {
  return new Promise((resolve) => {
    const wake = () => (clearTimeout(timer), removeEventListener("changed", wake), resolve());
    const timer = setTimeout(wake, seconds * 1000);
    addEventListener("changed", wake);
  });
}

let updatedAt;

function showFailure(message) {
  const age = updatedAt ? `\nThis page was last updated at ${updatedAt.toLocaleTimeString()}.` : "";
  showError(document.querySelector("#failure"), message && message + age);
}

// A request to a node without power does not fail for a long time. Every page has the status panel,
// which normally responds at once.
async function fetchPanel(panel) {
  const timer = panel.id === "status" && setTimeout(showFailure, STALL_TIMEOUT_S * 1000, NO_RESPONSE);
  const html = await request("GET", panel.dataset.src).finally(() => clearTimeout(timer));
  updatedAt = new Date();
  showFailure("");
  return html;
}

function isHidden(panel) {
  return document.hidden || panel.closest("details:not([open])");
}

async function poll(panel) {
  const [error, content] = panel.children;
  let shown, failures = 0;
  for (;;) {
    let interval = Number(panel.dataset.interval);
    try {
      const html = shown === undefined || !isHidden(panel) ? await fetchPanel(panel) : shown;
      showError(error);
      panel.classList.remove("stale");
      failures = 0;
      if (html !== shown) {
        const isFirst = shown === undefined;
        if (!isFirst && describeUse(content)) {
          await pause(panel, content);
          continue;
        }
        replaceContent(content, (shown = html));
        if (isFirst) document.querySelector(":target")?.scrollIntoView();
        if (isFirst) restoreFocus();
        const successor = location.pathname === "/service" && content.querySelector(".successor");
        if (successor) location.replace(successor.href);
      }
    } catch (reason) {
      if (reason instanceof Unreachable) showFailure(reason.message);
      else showError(error, reason.message);
      panel.classList.add("stale");
      if (reason.status === 403) {
        error.className = "card facts dim refused";
        return content.replaceChildren(); // each further attempt would be in the audit log
      }
      // A failed search is not repeated.
      if (panel.id !== "logs") interval = Math.min(RETRY_INTERVAL_S * ++failures, interval || RETRY_INTERVAL_S_MAX);
    }
    if (!interval) return;
    await waitForUpdate(interval);
  }
}

// Shows the progress of a backup or restore until it ends or the dialog is closed. Returns the last
// report. The cluster finishes the operation in any case.
async function followOperation(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  const leave = () => reader.cancel().catch(() => {});
  dialog.addEventListener("close", leave);
  if (!dialog.open) leave();
  let rest = "", report = { state: "running" };
  try {
    for (let chunk; !(chunk = await reader.read()).done; ) {
      const lines = (rest + chunk.value).split("\n");
      rest = lines.pop();
      if (lines.length) report = JSON.parse(lines.at(-1));
      progress.textContent = `In progress${report.text ? `: ${report.text}` : ""}. It continues if you close this.`;
    }
  } catch {
    // The connection broke, so the last report is not a final one.
  }
  dialog.removeEventListener("close", leave);
  const isLost = report.state === "running" && dialog.open;
  return isLost ? { state: "unknown", text: "the connection was lost. The cluster continues; see this page's events." } : report;
}

// Returns the state that the action has reached, and a text about it.
async function applyAction(action, parameters, preview) {
  let isSent = false;
  try {
    // A revert would also undo a deployment that was made while the dialog was open.
    if (action === "revert" && preview !== await request("POST", `/api/preview/${action}?${parameters}`)) {
      throw new Error("the service has changed since this preview");
    }
    isSent = true;
    const response = await send("POST", `/api/apply/${action}?${parameters}`);
    return response.status === 204 ? { state: "accepted" } : await followOperation(response);
  } catch (reason) {
    return { state: !isSent || reason.status < 500 ? "failed" : "unknown", text: reason.message };
  }
}

// Adds the warnings that the preview did not have; returns whether there are any.
function addWarnings(content, html = "") {
  const shown = new Set([...content.querySelectorAll(".notice")].map((notice) => notice.textContent));
  const notices = Object.assign(document.createElement("div"), { innerHTML: html }).children;
  const added = [...notices].filter((notice) => !shown.has(notice.textContent));
  content.append(...added);
  return added.length > 0;
}

async function confirmAction(form) {
  const [content, error] = dialog.children;
  const [action, parameters] = [form.dataset.action, new URLSearchParams(new FormData(form))];
  const accepted = document.querySelector("#accepted");
  accepted.textContent = "Checking what this would do…";
  content.textContent = "";
  let preview;
  try {
    content.innerHTML = preview = await request("POST", `/api/preview/${action}?${parameters}`);
    showError(error);
  } catch (reason) {
    showError(error, `Nothing was changed. ${reason.message}`);
  }
  confirmButton.hidden = !error.hidden;
  confirmButton.onclick = async () => {
    const title = content.firstElementChild.textContent;
    for (const { name, value } of content.querySelectorAll("[name]")) parameters.set(name, value);
    confirmButton.disabled = true;
    dialog.querySelector("[autofocus]").focus();
    progress.textContent = "Waiting for the cluster…";
    const { state, text, warnings } = await applyAction(action, parameters, preview);
    const hasNewWarnings = addWarnings(content, warnings);
    progress.textContent = "";
    confirmButton.disabled = false;
    confirmButton.hidden = true;
    if (state === "accepted" || state === "running") {
      accepted.textContent = `${state === "accepted" ? "Accepted" : "Started, and not finished yet"}: ${title}`;
      if (!hasNewWarnings) return dialog.close();
      progress.textContent = "Accepted, with a warning.";
      dialog.showModal(); // it may have been closed meanwhile
    } else {
      if (state === "done") progress.textContent = `Done${text ? `: ${text}` : "."}`;
      else showError(error, `${state === "failed" ? "Failed" : "The outcome is unknown"}: ${text}`);
      dialog.showModal(); // it may have been closed meanwhile
    }
  };
  accepted.textContent = progress.textContent = "";
  form.reset(); // what was typed has been used, and must not pause the panel
  dialog.showModal();
}

dialog.addEventListener("close", () => dispatchEvent(new Event("changed")));

// Not every browser opens the <details> that a link leads into.
addEventListener("hashchange", () => document.querySelector("details:has(:target)")?.setAttribute("open", ""));
document.addEventListener("toggle", ({ target }) => target.querySelector(".panel") && dispatchEvent(new Event("changed")), true);

// One action at a time: a late response must not change the dialog of another one.
let isPreviewing = false;
document.addEventListener("submit", async (event) => {
  if (!event.target.dataset.action) return;
  event.preventDefault();
  if (isPreviewing || confirmButton.disabled) return;
  isPreviewing = true;
  document.body.classList.add("busy");
  await confirmAction(event.target);
  document.body.classList.remove("busy");
  isPreviewing = false;
});

// A choice loads the page anew, and the address names the list that had the focus. Each arrow key
// is a choice, so the page waits for the last one.
let choiceTimer;
document.addEventListener("change", ({ target }) => {
  if (!target.matches("[role=search] select")) return;
  clearTimeout(choiceTimer);
  choiceTimer = setTimeout(() => {
    // Another project or service makes the narrower filters meaningless.
    const narrower = `[name=slot], [name=revision]${target.name === "project" ? ", [name=service]" : ""}`;
    for (const input of target.form.querySelectorAll(narrower)) input.disabled = true;
    target.form.action = `#focus=${target.form.contains(document.activeElement) ? document.activeElement.name : ""}`;
    target.form.submit();
  }, CHOICE_DELAY_S * 1000);
});

function restoreFocus() {
  const name = location.hash.match(/^#focus=(\w+)$/)?.[1];
  if (name && document.activeElement === document.body) document.querySelector(`[role=search] [name="${name}"]`)?.focus();
}

document.addEventListener("keydown", (event) => {
  if (event.ctrlKey || event.metaKey || event.altKey || dialog.open || event.target.matches("input, select, textarea")) return;
  if (event.key === "/") {
    event.preventDefault();
    document.querySelector("[type=search]")?.focus();
  }
  [...document.querySelectorAll("[data-key]")].find((link) => link.dataset.key === event.key)?.click();
});

async function logIn() {
  const code = location.hash.match(/^#login=([\w-]+)$/)?.[1];
  if (!code) return;
  history.replaceState(null, "", location.pathname + location.search);
  try {
    localStorage.token = await request("POST", "/login", code);
  } catch {
    // An earlier session may still be valid; otherwise the panels report the refusal.
  }
}

addEventListener("hashchange", logIn);
await logIn();
document.querySelectorAll(".panel").forEach(poll);
