// Builds elements. Strings only ever become text nodes and attribute values, so no file name becomes markup.

import { icon } from "./icons.js";

/** @typedef {Node | string | false | null | undefined} Child */
/**
 * @typedef {object} Action
 * @property {string} label
 * @property {import("./icons.js").IconName} [icon]
 * @property {() => unknown} run
 * @property {string} [key] The key that runs it in a list.
 * @property {string} [style] Class names of its button: `primary`, `danger`, `quiet` or `compact` (only the icon).
 */

const TOAST_MS = 5000;
const ERROR_TOAST_MS = 15000;
const ACTION_TOAST_MS = 20000;
const TOASTS_MAX = 3;
const SLOW_MS = 2000;

/**
 * @template {keyof HTMLElementTagNameMap} K
 * @param {K} tag
 * @param {Record<string, string | number | boolean | undefined>} attributes
 * @param {Child[]} children
 */
export function h(tag, attributes = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (value !== false && value !== undefined) element.setAttribute(name, value === true ? "" : String(value));
  }
  return fill(element, ...children);
}

/**
 * Replaces an element's children.
 * @template {Element} E
 * @param {E} element
 * @param {Child[]} children
 */
export function fill(element, ...children) {
  element.replaceChildren(...children.flatMap((child) => (child ? [child] : [])));
  return element;
}

/**
 * Returns the message of an error as a sentence.
 * @param {unknown} error
 */
export function explain(error) {
  const text = error instanceof Error ? error.message : String(error);
  return text.charAt(0).toUpperCase() + text.slice(1) + (text.endsWith(".") ? "" : ".");
}

/**
 * Shows a passing message.
 * @param {string} text
 * @param {boolean} isError
 * @param {Action} [action] Its button works once.
 */
export function toast(text, isError = false, action = undefined) {
  const area = /** @type {HTMLElement} */ (document.getElementById("toasts"));
  const item = h("p", { class: isError ? "toast failed" : "toast" }, icon(isError ? "warning" : "check"), h("span", {}, text));
  if (action) {
    const run = () => (item.remove(), focusContent(), action.run());
    item.appendChild(button({ ...action, style: "quiet", run })).ariaKeyShortcuts = action.key ?? null;
  }
  area.append(item);
  if (area.children.length > TOASTS_MAX) area.firstElementChild?.remove();
  // As a popover, the area is drawn above the dialogs that are open now.
  if ("showPopover" in area) {
    area.popover = "manual";
    area.togglePopover(false);
    area.togglePopover(true);
  }
  /** @type {() => unknown} */
  const expire = () => (item.matches(":hover, :focus-within") ? setTimeout(expire, TOAST_MS) : item.remove());
  setTimeout(expire, action ? ACTION_TOAST_MS : isError ? ERROR_TOAST_MS : TOAST_MS);
}

/**
 * Runs what the user asked for, and shows its failure.
 * @param {() => unknown} work
 */
export async function attempt(work) {
  try {
    await work();
  } catch (error) {
    toast(explain(error), true);
  }
}

/**
 * Waits for a request, and calls `notify` if that takes long. During an outage, the gateway waits before it fails.
 * @template T
 * @param {Promise<T>} pending
 * @param {() => unknown} notify
 */
export function whenSlow(pending, notify) {
  const timer = setTimeout(notify, SLOW_MS);
  return pending.finally(() => clearTimeout(timer));
}

/** Moves the focus to the page's list, or to the page if it has none. */
export function focusContent() {
  (document.getElementById("grid") ?? document.querySelector("main"))?.focus({ preventScroll: true });
}

/** @param {Action} action */
export function button({ label, icon: name, run, style = "" }) {
  const title = name ? label : undefined;
  const element = h("button", { type: "button", class: style, title }, name && icon(name), h("span", {}, label));
  element.addEventListener("click", () => attempt(run));
  return element;
}

/**
 * @param {string} label
 * @param {HTMLInputElement | HTMLSelectElement} control
 */
export function field(label, control) {
  const text = h("span", {}, label);
  return control.type === "checkbox"
    ? h("label", { class: "check" }, control, text)
    : h("label", { class: "field" }, text, control);
}

/**
 * Returns a form that runs `submit` once at a time, and shows its failure above the buttons.
 * @param {Child[]} fields
 * @param {Child[]} buttons
 * @param {() => unknown} submit
 */
export function form(fields, buttons, submit) {
  const problem = h("p", { class: "problem", role: "alert" });
  const element = h("form", {}, ...fields, problem, h("div", { class: "buttons" }, ...buttons));
  element.addEventListener("submit", async (event) => {
    event.preventDefault();
    if (element.hasAttribute("aria-busy")) return;
    element.setAttribute("aria-busy", "true");
    problem.textContent = "";
    try {
      await submit();
    } catch (error) {
      problem.textContent = explain(error);
    }
    element.removeAttribute("aria-busy");
  });
  return element;
}

/**
 * Returns what a page shows instead of its contents.
 * @param {import("./icons.js").IconName} name
 * @param {string} title
 * @param {Child[]} details
 */
export function placeholder(name, title, ...details) {
  return h("div", { class: "empty" }, icon(name), h("h2", {}, title), ...details.map((it) => it && h("p", {}, it)));
}

/**
 * Returns a page's heading with its buttons.
 * @param {Node | string} title
 * @param {Child[]} buttons
 */
export function pageHead(title, ...buttons) {
  const heading = typeof title === "string" ? h("h1", {}, title) : title;
  return h("div", { class: "page-head" }, heading, h("div", { class: "buttons" }, ...buttons));
}
