// Shared by the browser tests. tests/tests/console.rs starts a cluster, and runs one test against it.
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { existsSync, readFileSync } from "node:fs";
import { chromium } from "playwright-core";

const WIDE = { width: 1366, height: 800 };

export const directory = process.env.STOR_TEST_DIRECTORY;
export const origin = process.env.STOR_URL;
export const adminToken = readFileSync(process.env.STOR_TOKEN_FILE, "utf8").trim();

/** Runs a shell command in which `storctl` is the cluster's, and returns its output. */
export const shell = (line) => execFileSync("sh", ["-c", line], { encoding: "utf8", stdio: "pipe" }).trim();

export const json = (command) => JSON.parse(shell(`storctl ${command} -o json`));

export const kill = (daemon) => shell(`kill -9 $(cat '${directory}/run/${daemon}.pid')`);
export const start = (daemon, variables = "") => shell(`${variables} '${directory}/run/${daemon}.start'`);

/** Runs `test` with a function that opens a new browser profile. Fails on script errors and CSP violations. */
export async function withBrowser(test) {
  const candidates = process.env.PATH.split(":").map((folder) => `${folder}/chromium`);
  const browser = await chromium.launch({ executablePath: candidates.find(existsSync) });
  const errors = [];
  const open = async (options = {}) => {
    const page = await (await browser.newContext({ ignoreHTTPSErrors: true, baseURL: origin, viewport: WIDE, ...options })).newPage();
    page.setDefaultTimeout(Number(process.env.STOR_TEST_PAGE_TIMEOUT_MS ?? 90_000));
    page.on("pageerror", (error) => errors.push(error.message));
    page.on("dialog", (dialog) => errors.push(`dialog: ${dialog.message()}`));
    page.on("console", (line) => line.text().includes("Content Security Policy") && errors.push(line.text()));
    page.on("request", (request) => [new URL(origin).hostname, "localhost"].includes(new URL(request.url()).hostname) || errors.push(request.url()));
    return page;
  };
  try {
    await test(open);
    assert.deepEqual(errors, []);
  } catch (error) {
    for (const page of browser.contexts().flatMap((context) => context.pages())) {
      console.error(`--- ${page.url()}\n${await page.innerText("body")}`);
    }
    throw error;
  } finally {
    await browser.close();
  }
}

export async function logIn(page, token) {
  await page.goto("/ui");
  await page.getByLabel("API token").fill(token);
  await page.keyboard.press("Enter");
  await page.getByRole("heading", { name: "Overview" }).waitFor();
  return page;
}

/** Opens the form behind a link in `scope`, fills in `values` by label, and submits it. */
export async function act(page, label, values = {}, scope = page) {
  await follow(scope, label);
  await fill(page, values);
  await press(page, label);
}

/** Clicks the first control with this role and name, after opening the menu that has it. */
async function click(scope, role, name) {
  const control = scope.getByRole(role, { name, exact: true, includeHidden: true }).first();
  const menu = await control.evaluate((element) => element.closest("[popover]:not(:popover-open)")?.id);
  if (menu) await control.page().locator(`[popovertarget=${menu}]`).click();
  await control.click();
}

export const follow = (scope, name) => click(scope, "link", name);
export const press = (page, name) => click(page, "button", name);

export async function fill(page, values) {
  for (const [label, value] of Object.entries(values)) {
    const field = page.getByLabel(new RegExp(`^${label}`));
    const isSelect = await field.evaluate((element) => element.tagName === "SELECT");
    if (value === true) await field.check();
    else await (isSelect ? field.selectOption(value) : field.fill(value));
  }
}

/** Waits, without reloading, until an element that matches `selector` contains `text`. */
export const sees = (page, selector, text) => page.locator(selector, { hasText: text }).first().waitFor();

/** Checks that the page and its tables fit a laptop, a tablet and a phone. With STOR_SCREENSHOTS=DIR, saves each, and the dark theme. */
export async function inspect(page, name) {
  const save = async (variant) => {
    const path = `${process.env.STOR_SCREENSHOTS}/${name}-${variant}.png`;
    if (process.env.STOR_SCREENSHOTS) await page.screenshot({ path, fullPage: true });
  };
  await page.emulateMedia({ colorScheme: "dark" });
  await save("dark");
  await page.emulateMedia({ colorScheme: "light" });
  for (const width of [390, 1024, WIDE.width]) {
    await page.setViewportSize({ ...WIDE, width });
    const tooWide = await page.evaluate(async () => {
      // The script fits the tables before the next frame.
      await new Promise(requestAnimationFrame);
      const boxes = [document.documentElement, ...document.querySelectorAll(".scroll, .results")];
      return boxes.filter((box) => box.scrollWidth > box.clientWidth).map((box) => box.className || "page");
    });
    await save(width);
    assert.deepEqual(tooWide, [], `${name} is too wide for ${width}`);
  }
}
