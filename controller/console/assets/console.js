// Live refresh, search as you type, form previews, the theme switch and copy buttons.
// Every page and form also works without this script.
"use strict";

const REFRESH_INTERVAL_MS = 2000;
const REQUEST_TIMEOUT_MS = 20000;
// A refresh that takes longer is reported while it is still awaited.
const STALL_WARNING_MS = 5000;
const TYPING_DELAY_MS = 250;

/** Counts requests, so that a late response never replaces a newer one. */
let latestRequest = 0;
let lastRefresh = new Date();
let typingTimer = 0;
let isSubmitting = false;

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
    location.assign(response.url);
    return null;
  }
  const page = new DOMParser().parseFromString(html, "text/html");
  return request === latestRequest ? { status: response.status, page } : null;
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
  // A link with another target is replaced, so that the focus does not stay on a button for another object.
  if (
    !(current instanceof Element && fresh instanceof Element) ||
    current.nodeName !== fresh.nodeName ||
    current.getAttribute("href") !== fresh.getAttribute("href")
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
  if (current && fresh) patch(current, fresh);
}

/** @param {string | null} problem Why the page is out of date, or null if it is not. */
function showConnection(problem) {
  const banner = document.getElementById("connection");
  if (!banner) return;
  const text = problem ? `${problem} This page is from ${lastRefresh.toLocaleTimeString()}. Retrying…` : "";
  if (banner.textContent !== text) banner.textContent = text;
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

/** @param {HTMLFormElement} form */
async function applyInput(form) {
  if (form.classList.contains("filters")) {
    history.replaceState(null, "", `?${values(form)}`);
    await refresh();
  } else if (form.classList.contains("action")) {
    const body = values(form);
    body.set("intent", "preview");
    const result = await load(form.action, { method: "POST", body }).catch(() => undefined);
    if (result?.page.getElementById("preview")) {
      update("preview", result.page);
    } else if (result !== null) {
      document.getElementById("preview")?.replaceChildren("No preview: the cluster cannot be reached.");
    }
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

document.addEventListener("input", ({ target }) => {
  const form = target instanceof HTMLElement && target.id !== "confirm" ? target.closest("form") : null;
  if (!form || form.hasAttribute("data-static")) return;
  clearTimeout(typingTimer);
  typingTimer = setTimeout(() => void applyInput(form), TYPING_DELAY_MS);
});

// A double click must not create a second replica, or replace the page that shows a secret once.
document.addEventListener("submit", (event) => {
  if (!(event.target instanceof HTMLFormElement) || event.target.method !== "post") return;
  if (isSubmitting) event.preventDefault();
  isSubmitting = true;
  clearTimeout(typingTimer);
  setTimeout(() => (isSubmitting = false), REQUEST_TIMEOUT_MS);
});
addEventListener("pageshow", () => (isSubmitting = false));

document.addEventListener("DOMContentLoaded", () => {
  const url = new URL(location.href);
  if (url.searchParams.has("done")) {
    url.searchParams.delete("done");
    history.replaceState(null, "", url);
  }
  const firstField = document.querySelector("form.action :is(input:not([type=hidden]), select)");
  if (firstField instanceof HTMLElement) firstField.focus();
  if (document.querySelector("main[data-live]")) void keepRefreshing();
});
