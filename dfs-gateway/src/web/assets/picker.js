// A dialog for choosing a folder.

import { get } from "./api.js";
import { ask } from "./dialogs.js";
import { button, explain, fill, h } from "./dom.js";
import { fold, folderLabel, join, parentOf, shown } from "./format.js";

/** The most folders that are listed at once. The filter reaches the others. */
const SHOWN_MAX = 200;

/**
 * @param {{title: string, confirm: string, start: string, excluded?: Set<string>}} options
 * @returns {Promise<string | null>} The folder's path, or `null` if the user has cancelled.
 */
export async function pickFolder({ title, confirm, start, excluded }) {
  let path = start;
  /** @type {string[]} */
  let names = [];
  let loading = Promise.resolve();
  const place = h("strong", { role: "status" });
  const up = button({ label: "Parent folder", icon: "up", style: "compact", run: () => enter(parentOf(path)) });
  const filter = h("input", { type: "search", placeholder: "Filter", "aria-label": "Filter folders" });
  const list = h("div", { class: "choices", role: "group", "aria-label": "Folders", tabindex: -1, autofocus: true });

  function draw() {
    const matches = names.filter((name) => fold(name).includes(fold(filter.value)));
    const choices = matches.slice(0, SHOWN_MAX).map((name) => {
      const folder = join(path, name);
      return button({ label: shown(name), icon: "folder", style: "quiet", run: () => enter(folder) });
    });
    const note = matches.length > SHOWN_MAX ? "Use the filter to see the others." : !matches.length && "No folders here.";
    fill(list, ...choices, note && h("p", {}, note));
  }

  /** @param {string} folder */
  async function load(folder) {
    try {
      /** @type {{entries: import("./format.js").Entry[]}} */
      const { entries } = await get("list", { path: folder });
      names = entries.filter((it) => it.kind === "folder" && !excluded?.has(join(folder, it.name))).map((it) => it.name);
      names.sort(new Intl.Collator(undefined, { numeric: true }).compare);
      path = folder;
      filter.value = "";
      draw();
    } catch (error) {
      list.prepend(h("p", { class: "problem", role: "alert" }, explain(error)));
    }
    place.textContent = folderLabel(path);
    up.disabled = path === "/";
    (list.querySelector("button") ?? list).focus();
  }

  /** @param {string} folder */
  function enter(folder) {
    loading = loading.then(() => load(folder));
  }

  filter.addEventListener("input", draw);
  filter.addEventListener("keydown", (event) => event.key === "Enter" && event.preventDefault());
  // The second click of a double-click lands in the folder that the first has opened.
  list.addEventListener("click", (event) => event.detail > 1 && event.stopPropagation(), { capture: true });
  list.addEventListener("keydown", (event) => {
    const now = /** @type {Element} */ (event.target);
    const next = { ArrowDown: now.nextElementSibling, ArrowUp: now.previousElementSibling }[event.key];
    if (next instanceof HTMLButtonElement) next.focus();
    if (next !== undefined) event.preventDefault();
  });
  const fields = [h("div", { class: "line" }, up, place, filter), list];
  const answer = ask({ title, confirm, fields, submit: () => loading });
  enter(start);
  return (await answer) ? path : null;
}
