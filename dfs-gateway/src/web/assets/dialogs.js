// Modal dialogs and menus. The `dialog` element keeps the focus inside, closes on Escape, and returns the focus.

import { attempt, button, field, focusContent, form, h } from "./dom.js";

/** @typedef {import("./dom.js").Child} Child */
/** @typedef {import("./dom.js").Action} Action */

/**
 * Shows a dialog, and removes it when it closes.
 * @param {HTMLDialogElement} dialog
 * @returns {Promise<void>} Resolves when it has closed.
 */
export function present(dialog) {
  document.body.append(dialog);
  dialog.showModal();
  return new Promise((resolve) => {
    dialog.addEventListener("close", () => {
      dialog.remove();
      // The page may have been reloaded meanwhile, and the opener with it.
      if (document.activeElement === document.body) focusContent();
      resolve();
    });
  });
}

/**
 * @param {string} title
 * @param {Child[]} content
 */
export function titled(title, ...content) {
  return h("dialog", { class: "panel", "aria-label": title }, h("h2", {}, title), ...content);
}

/**
 * Shows information until the user closes it.
 * @param {string} title
 * @param {Child[]} content
 */
export function inform(title, ...content) {
  const close = button({ label: "Close", run: () => dialog.close() });
  const dialog = titled(title, ...content, h("div", { class: "buttons" }, close));
  return { dialog, closed: present(dialog) };
}

/**
 * Shows a form until `submit` succeeds or the user cancels.
 * @param {{title: string, fields: Child[], confirm: string, danger?: boolean, submit?: () => unknown}} options
 * @returns {Promise<boolean>} Whether it was submitted.
 */
export async function ask({ title, fields, confirm, danger, submit }) {
  let submitted = false;
  const cancel = button({ label: "Cancel", run: () => dialog.close() });
  const accept = h("button", { class: danger ? "primary danger" : "primary" }, confirm);
  const content = form(fields, [cancel, accept], async () => {
    // A request that is in flight cannot be taken back, so its result must be seen.
    cancel.disabled = true;
    try {
      await submit?.();
    } finally {
      cancel.disabled = false;
    }
    submitted = true;
    dialog.close();
  });
  const dialog = titled(title, content);
  dialog.addEventListener("cancel", (event) => cancel.disabled && event.preventDefault());
  if (!danger && !content.querySelector("input, select, [autofocus]")) accept.autofocus = true;
  await present(dialog);
  return submitted;
}

/**
 * Asks for the name of a file, folder or snapshot.
 * @param {{title: string, confirm: string, value?: string, note?: string, submit: (name: string) => unknown}} options
 */
export function askName({ title, confirm, value = "", note, submit }) {
  const input = h("input", { required: true, autocomplete: "off", autocapitalize: "off", spellcheck: "false" });
  input.value = value;
  const answer = ask({
    title,
    confirm,
    fields: [note && h("p", {}, note), field("Name", input)],
    submit() {
      if (input.value.includes("/")) throw new Error("a name cannot contain a slash");
      if (/^(\s*|\.\.?)$/.test(input.value)) throw new Error("choose another name");
      return submit(input.value);
    },
  });
  input.setSelectionRange(0, value.lastIndexOf(".") > 0 ? value.lastIndexOf(".") : value.length);
  return answer;
}

/**
 * Asks what to do about a name that exists. Closing the dialog means `skip`.
 * @param {{title: string, text: string, mayReplace: boolean, hasMore: boolean}} options
 */
export async function askConflict({ title, text, mayReplace, hasMore }) {
  let choice = "skip";
  const all = h("input", { type: "checkbox" });
  /** @type {(label: string, value: string, style?: string) => HTMLButtonElement} */
  const option = (label, value, style) => button({ label, style, run: () => ((choice = value), dialog.close()) });
  const keep = option("Keep both", "keep-both", "primary");
  keep.autofocus = true;
  const buttons = h("div", { class: "buttons" }, option("Skip", "skip"), mayReplace && option("Replace", "replace"), keep);
  const dialog = titled(title, h("p", {}, text), hasMore && field("Do this for all conflicts", all), buttons);
  await present(dialog);
  return { choice, forAll: all.checked };
}

/**
 * Opens a menu below an element or at a point. On a phone it is a sheet at the bottom.
 * @param {string} label
 * @param {Action[]} actions
 * @param {Element | {x: number, y: number}} at
 */
export async function menu(label, actions, at) {
  if (actions.length === 0) return;
  /** @type {Action | undefined} */
  let chosen;
  const items = actions.map((action) => {
    const style = action.style === "danger" ? "danger" : "";
    const item = button({ ...action, style, run: () => ((chosen = action), dialog.close()) });
    item.setAttribute("role", "menuitem");
    item.removeAttribute("title");
    return item;
  });
  const dialog = h("dialog", { class: "menu", "aria-label": label }, h("div", { role: "menu" }, ...items));
  dialog.addEventListener("click", (event) => event.target === dialog && dialog.close());
  dialog.addEventListener("keydown", (event) => {
    const now = items.findIndex((item) => item === document.activeElement);
    const next = { ArrowDown: now + 1, ArrowUp: now - 1, Home: 0, End: -1 }[event.key];
    if (next === undefined) return;
    event.preventDefault();
    items.at(next % items.length)?.focus();
  });
  const closed = present(dialog);
  const box = at instanceof Element ? at.getBoundingClientRect() : null;
  const { x, y } = box ? { x: box.right - dialog.offsetWidth, y: box.bottom + 4 } : /** @type {DOMPoint} */ (at);
  dialog.style.setProperty("--x", `${Math.max(8, Math.min(x, innerWidth - dialog.offsetWidth - 8))}px`);
  dialog.style.setProperty("--y", `${Math.max(8, Math.min(y, innerHeight - dialog.offsetHeight - 8))}px`);
  await closed;
  if (chosen) await attempt(chosen.run);
}

/**
 * Returns a button that opens a menu.
 * @param {Omit<Action, "run">} look
 * @param {Action[]} actions
 */
export function menuButton(look, actions) {
  const element = button({ ...look, run: () => menu(look.label, actions, element) });
  element.setAttribute("aria-haspopup", "menu");
  return element;
}
