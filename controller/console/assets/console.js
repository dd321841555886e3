// Live refresh, search as you type, form previews, selection, chart readings, the theme switch and copy buttons.
// Every page and form also works without this script.
"use strict";

const REFRESH_INTERVAL_MS = 2000;
const REQUEST_TIMEOUT_MS = 20000;
// A refresh that takes longer is reported while it is still awaited.
const STALL_WARNING_MS = 5000;
const TYPING_DELAY_MS = 250;
const CONTROLLERS_INTERVAL_MS = 60000;

/** Counts requests, so that a late response never replaces a newer one. */
let latestRequest = 0;
let lastRefresh = new Date();
let typingTimer = 0;
/** How long a form waits before it asks again for a preview that did not arrive. */
const PREVIEW_RETRY_MS = 2000;
/** Counts the changes of an action's form, so that only the preview of the last one enables its button. */
let edits = 0;
let isSubmitting = false;
/** The session has ended while a form is open. */
let isLoggedOut = false;
/** @type {HTMLAnchorElement[]} Links to the consoles of the other controllers. */
let otherConsoles = [];

/**
 * Fetches a page. Returns null if a newer request has started meanwhile, or the session has ended.
 * @param {string} url
 * @param {RequestInit} [options]
 * @returns {Promise<{status: number, page: Document} | null>}
 */
async function load(url, options = {}) {
  const request = ++latestRequest;
  const response = await fetch(url, { ...options, signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS) });
  const html = await response.text();
  if (response.redirected) {
    if (document.querySelector("form.action")) showLoggedOut(true);
    else location.assign(response.url);
    return null;
  }
  const page = new DOMParser().parseFromString(html, "text/html");
  return request === latestRequest ? { status: response.status, page } : null;
}

/**
 * Offers a login in another tab, because leaving this page would lose the form's input.
 * @param {boolean} hasEnded
 */
function showLoggedOut(hasEnded) {
  isLoggedOut = hasEnded;
  const [banner, link] = [document.getElementById("connection"), document.createElement("a")];
  if (!banner) return;
  Object.assign(link, { href: "/ui/login", target: "_blank", textContent: "Log in" });
  banner.replaceChildren("Your session has ended. Log in in another tab, then continue here.", link);
  banner.hidden = !hasEnded;
}

/**
 * Gives the forms the CSRF token of a fetched page. Returns whether it is that of a new session.
 * @param {Document | undefined} page
 */
function takeToken(page) {
  const [old, token] = [document, page].map((one) => one?.querySelector("input[name=csrf]")?.getAttribute("value"));
  if (!token) return false;
  document.querySelectorAll("input[name=csrf]").forEach((input) => input.setAttribute("value", token));
  showLoggedOut(false);
  return token !== old;
}

/** Continues with the new session, if there is one. Every role may open that page. */
async function resumeForm() {
  takeToken((await load("/ui/classes").catch(() => null))?.page);
}

/**
 * Makes `current` equal to `fresh` with few changes, so that focus, selection and scroll positions survive.
 * @param {Node} current
 * @param {Node} fresh
 */
function patch(current, fresh) {
  if (current.isEqualNode(fresh) || current instanceof HTMLFormElement && fresh instanceof HTMLFormElement) {
    return;
  }
  // A link with another target is replaced, so that the focus does not stay on a button for another object. So is a menu.
  if (
    !(current instanceof Element && fresh instanceof Element) ||
    current.nodeName !== fresh.nodeName ||
    ["href", "id"].some((name) => current.getAttribute(name) !== fresh.getAttribute(name))
  ) {
    current.parentNode?.replaceChild(fresh, current);
    return;
  }
  for (const name of current.getAttributeNames().filter((name) => !fresh.hasAttribute(name))) {
    current.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (current.getAttribute(name) !== value) current.setAttribute(name, value);
  }
  const [old, wanted] = [[...current.childNodes], [...fresh.childNodes]];
  wanted.forEach((child, index) => (old[index] ? patch(old[index], child) : current.append(child)));
  old.slice(wanted.length).forEach((child) => child.remove());
}

/**
 * Updates one element from a fetched page.
 * @param {string} id
 * @param {Document} page
 */
function update(id, page) {
  const [current, fresh] = [document.getElementById(id), page.getElementById(id)];
  // Rows are patched by position, so a checkbox can come to stand for another volume.
  const selected = checkboxes().filter((box) => box.checked).map((box) => box.value);
  if (current && fresh) patch(current, fresh);
  for (const box of checkboxes()) box.checked = selected.includes(box.value);
  showSelection();
  fitTables();
}

/** Hides the minor columns of each table from right to left until it fits. If it still does not, each row becomes a block. */
function fitTables() {
  for (const table of document.querySelectorAll("table")) {
    const fits = () => table.offsetWidth <= (table.parentElement?.clientWidth ?? 0);
    const columns = [...(table.rows[0]?.cells ?? [])].map((_, index) => [...table.rows].map((row) => row.cells[index]));
    table.classList.remove("stacked");
    columns.flat().forEach((cell) => cell?.removeAttribute("hidden"));
    for (const cells of columns.filter(([head]) => head?.hasAttribute("data-minor")).reverse()) {
      if (!fits()) cells.forEach((cell) => cell?.setAttribute("hidden", ""));
    }
    table.classList.toggle("stacked", !fits());
  }
}

function checkboxes() {
  return [...document.querySelectorAll("input")].filter((input) => input.form?.id === "selection");
}

function showSelection() {
  const [form, all] = [document.getElementById("selection"), document.getElementById("select-all")];
  const count = checkboxes().filter((box) => box.checked).length;
  const [output, text] = [form?.querySelector("output"), `${count} selected`];
  if (output && output.value !== text) output.value = text;
  form?.querySelectorAll("button").forEach((button) => (button.disabled = count === 0));
  if (all instanceof HTMLInputElement) {
    all.checked = count === checkboxes().length;
    all.indeterminate = count > 0 && !all.checked;
  }
}

/**
 * Marks the sample of a chart that is nearest to the pointer, and shows its values.
 * @param {PointerEvent} event
 */
function showReading({ target, clientX }) {
  document.getElementById("reading")?.remove();
  const chart = target instanceof Element ? target.closest("svg") : null;
  if (!chart?.dataset.readings) return;
  const [readings, box] = [chart.dataset.readings.split("|"), chart.getBoundingClientRect()];
  const index = Math.round(((clientX - box.left) / box.width) * (readings.length - 1));
  const fraction = index / Math.max(readings.length - 1, 1);
  const [marker, label] = [document.createElement("div"), document.createElement("span")];
  label.textContent = readings[index] ?? "";
  label.style.translate = `${-100 * fraction}%`;
  marker.id = "reading";
  marker.style.left = `${scrollX + box.left + fraction * box.width}px`;
  marker.style.top = `${scrollY + box.top}px`;
  marker.style.height = `${box.height}px`;
  marker.append(label);
  document.body.append(marker);
}

/** Reads the other controllers while this one can still name them. A tenant may not list them. */
async function findOtherConsoles() {
  if (!document.querySelector("nav a[href='/ui/controllers']")) return;
  setTimeout(() => void findOtherConsoles(), CONTROLLERS_INTERVAL_MS);
  try {
    const response = await fetch("/ui/controllers", { redirect: "error", signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS) });
    if (!response.ok) return;
    const links = new DOMParser().parseFromString(await response.text(), "text/html").querySelectorAll("a");
    otherConsoles = [...links].filter((link) => link.hasAttribute("data-console") && link.host !== location.host);
  } catch {
    // The previous list is what the banner needs now.
  }
}

/** @param {string | null} problem Why the page is out of date, or null if it is not. */
function showConnection(problem) {
  const banner = document.getElementById("connection");
  if (!banner) return;
  const offer = otherConsoles.length > 0 ? " Or open another controller:" : "";
  const text = `${problem} This page is from ${lastRefresh.toLocaleTimeString()}. Retrying…${offer}`;
  for (const link of otherConsoles) link.href = link.origin + location.pathname + location.search;
  if (problem && banner.firstChild?.textContent !== text) banner.replaceChildren(text, ...otherConsoles);
  banner.hidden = !problem;
}

async function refresh() {
  const stalled = setTimeout(() => showConnection("The controller is not responding."), STALL_WARNING_MS);
  try {
    const result = await load(location.href);
    if (result && result.status >= 500) {
      const cause = result.page.querySelector(".notice .title")?.textContent ?? `HTTP ${result.status}`;
      showConnection(`The cluster is unavailable: ${cause}.`);
    } else if (result) {
      // An error page has no navigation if the session could not be verified.
      if (!document.querySelector(".sidebar")) location.replace(location.href);
      update("main", result.page);
      lastRefresh = new Date();
      showConnection(null);
    }
  } catch {
    showConnection("The connection to the controller is lost.");
  } finally {
    clearTimeout(stalled);
  }
}

async function keepRefreshing() {
  for (;;) {
    await new Promise((resolve) => setTimeout(resolve, REFRESH_INTERVAL_MS));
    if (!document.hidden) await refresh();
  }
}

/**
 * The values of a form that are not empty.
 * @param {HTMLFormElement} form
 */
function values(form) {
  const pairs = [...new FormData(form)].map(([name, value]) => [name, String(value)]);
  return new URLSearchParams(pairs.filter(([, value]) => value !== ""));
}

/**
 * Disables the button of an action while its preview shows other values than the form.
 * @param {boolean} isOutdated
 */
function showOutdated(isOutdated) {
  document.querySelector("form.action button.primary")?.toggleAttribute("disabled", isOutdated);
}

/**
 * @param {HTMLFormElement} form
 * @returns {Promise<void>}
 */
async function applyInput(form) {
  if (form.classList.contains("filters")) {
    history.replaceState(null, "", `?${values(form)}`);
    await refresh();
  } else if (form.classList.contains("action")) {
    const edit = edits;
    if (isLoggedOut) await resumeForm();
    const body = values(form);
    body.set("intent", "preview");
    const result = await load(form.action, { method: "POST", body }).catch(() => undefined);
    if (takeToken(result?.page)) return applyInput(form);
    const hasPreview = Boolean(result?.page.getElementById("preview"));
    if (result && hasPreview) {
      update("preview", result.page);
      update("confirmation", result.page);
    } else if (result !== null) {
      document.getElementById("preview")?.replaceChildren("No preview: the cluster cannot be reached.");
    }
    if (edit !== edits) return;
    showOutdated(!hasPreview);
    if (!hasPreview) setTimeout(() => edit === edits && applyInput(form), PREVIEW_RETRY_MS);
  }
}

/** @param {HTMLElement} button */
async function copy(button) {
  const code = button.previousElementSibling;
  if (!code) return;
  getSelection()?.selectAllChildren(code);
  // Without TLS there is no clipboard, and the text is only selected.
  await navigator.clipboard?.writeText(code.textContent ?? "");
}

function switchTheme() {
  const root = document.documentElement;
  const system = matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
  root.dataset.theme = (root.dataset.theme ?? system) === "dark" ? "light" : "dark";
  localStorage.setItem("theme", root.dataset.theme);
}

// Before the first paint, so that the page does not flash in the other theme.
const savedTheme = localStorage.getItem("theme");
if (savedTheme) document.documentElement.dataset.theme = savedTheme;

document.addEventListener("click", ({ target }) => {
  if (!(target instanceof HTMLElement)) return;
  if (target.id === "theme") switchTheme();
  if (target.hasAttribute("data-copy")) void copy(target);
});

document.addEventListener("pointermove", showReading);
document.addEventListener("pointerdown", showReading);

document.addEventListener("input", ({ target }) => {
  if (target instanceof HTMLInputElement && target.id === "select-all") {
    for (const box of checkboxes()) box.checked = target.checked;
  }
  showSelection();
  const form = target instanceof HTMLElement && target.id !== "confirm" ? target.closest("form") : null;
  if (!form || form.hasAttribute("data-static")) return;
  edits += 1;
  showOutdated(form.classList.contains("action"));
  clearTimeout(typingTimer);
  typingTimer = setTimeout(() => void applyInput(form), TYPING_DELAY_MS);
});

// A double click must not create a second replica, or replace the page that shows a secret once.
document.addEventListener("submit", (event) => {
  if (!(event.target instanceof HTMLFormElement) || event.target.method !== "post") return;
  if (isSubmitting || isLoggedOut) event.preventDefault();
  if (isLoggedOut) return void resumeForm();
  isSubmitting = true;
  clearTimeout(typingTimer);
  setTimeout(() => (isSubmitting = false), REQUEST_TIMEOUT_MS);
});
addEventListener("pageshow", () => (isSubmitting = false));
addEventListener("pageshow", showSelection);
addEventListener("resize", fitTables);
addEventListener("focus", () => isLoggedOut && void resumeForm());

document.addEventListener("DOMContentLoaded", () => {
  fitTables();
  const url = new URL(location.href);
  if (url.searchParams.has("done")) {
    url.searchParams.delete("done");
    history.replaceState(null, "", url);
  }
  const firstField = document.querySelector("form.action :is(input:not([type=hidden]), select, textarea)");
  if (firstField instanceof HTMLElement) firstField.focus();
  if (document.querySelector("main[data-live]")) {
    void keepRefreshing();
    void findOtherConsoles();
  }
});
