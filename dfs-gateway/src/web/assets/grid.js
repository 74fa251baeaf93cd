// A sortable list with multiple selection, shown as rows or as tiles. Only the visible rows are in the document, so its
// length costs little.
//
// The list is one tab stop. The arrow keys move a cursor, which `aria-activedescendant` announces.

import { menu } from "./dialogs.js";
import { attempt, button, fill, h } from "./dom.js";
import { count, fold, shown, size } from "./format.js";
import { icon } from "./icons.js";

/** @typedef {import("./dom.js").Action} Action */
/** @typedef {{name: string, kind?: string, size?: number, symlink?: boolean}} Row */
/**
 * @template T
 * @typedef {{label: string, text: (row: T) => string, order: (row: T) => number | string, style?: string}} Column
 */
/**
 * @template T
 * @typedef {object} Options
 * @property {string} label Names the list. Lists with the same label share their sort order.
 * @property {string} place Identifies the page, whose position and selection are remembered.
 * @property {T[]} rows
 * @property {Column<T>[]} columns Those after the name.
 * @property {string} [sort] The column that sorts at first, in descending order.
 * @property {(row: T) => string} key
 * @property {(row: T) => import("./icons.js").IconName} icon
 * @property {(holder: Element, row: T) => void} [picture] May replace the icon in `holder`.
 * @property {boolean} [tiles] Offers tiles, and says whether they are the default.
 * @property {(row: T) => string | undefined} href
 * @property {(rows: T[]) => Action[]} actions
 * @property {(element: HTMLElement, row: T) => void} [decorate]
 * @property {Node} empty
 */

/** The pixels that are rendered beyond each edge of the window. */
const OVERSCAN = 400;
/** A tile's least width, and the height of its caption, in rem. */
const [TILE_WIDTH, CAPTION_HEIGHT] = [10, 3];
const VIEW_KEY = "dfs-view";
const PLACES_MAX = 50;
/** Typed letters within this time form one prefix. */
const TYPING_MS = 800;
const COLLATOR = new Intl.Collator(undefined, { numeric: true });

/** @type {Map<string, {scroll: number, cursor?: string, index: number, selected: Set<string>, reveal?: boolean}>} */
const places = new Map();
/** @type {Map<string, {column: string, descending: boolean}>} */
const orders = new Map();
/** The page of the last single click. The second click of a double-click can land on the page that the first has opened. */
let clickedPlace = "";

/**
 * Returns the view that the user has chosen, after storing a new choice. A browser may forbid the storage.
 * @param {"grid" | "list"} [choice]
 */
function chosenView(choice) {
  try {
    if (choice) localStorage.setItem(VIEW_KEY, choice);
    return localStorage.getItem(VIEW_KEY);
  } catch {
    return null;
  }
}

/** @param {string} place */
function stateOf(place) {
  const state = places.get(place) ?? { scroll: 0, index: 0, selected: new Set() };
  places.delete(place);
  places.set(place, state);
  if (places.size > PLACES_MAX) places.delete([...places.keys()][0]);
  return state;
}

/**
 * Puts the cursor on a row when that page is shown next.
 * @param {string} place
 * @param {string} key
 */
export function pointAt(place, key) {
  Object.assign(stateOf(place), { cursor: key, reveal: true });
}

/** @template {Row} T */
export class Grid {
  /** @param {Options<T>} options */
  constructor(options) {
    this.options = options;
    this.rows = options.rows;
    this.state = stateOf(options.place);
    const { selected } = this.state;
    this.state.selected = new Set(selected.size ? this.rows.map(options.key).filter((key) => selected.has(key)) : []);
    /** @type {Column<T>[]} */
    this.columns = [{ label: "Name", text: (row) => shown(row.name), order: (row) => row.name }, ...options.columns];
    /** @type {Map<number, HTMLElement>} */
    this.rendered = new Map();
    this.anchor = 0;
    this.isTiled = options.tiles !== undefined && (chosenView() ?? (options.tiles ? "grid" : "list")) === "grid";
    /** The rows side by side, and the height of such a line in pixels. */
    this.across = 1;
    this.height = 0;
    this.typed = { text: "", at: 0 };
    this.bar = h("div", { class: "selection" });
    this.all = h("input", { type: "checkbox", "aria-label": "Select all" });
    this.head = h("div", { class: "row head", role: "row", "aria-rowindex": 1 });
    this.body = h("div", { class: "rows", role: "rowgroup" });
    const role = { role: "grid", "aria-multiselectable": "true", "aria-rowcount": this.rows.length + 1 };
    this.element = h("div", { id: "grid", tabindex: 0, "aria-label": options.label, ...role }, this.head, this.body);
    this.all.addEventListener("change", () => this.select(this.all.checked ? this.rows : []));
    this.element.addEventListener("keydown", (event) => event.target === this.element && this.onKey(event));
    this.element.addEventListener("scroll", () => this.draw());
    this.sort();
    this.select(this.selection());
    let isPlaced = false;
    const observer = new ResizeObserver(() => {
      if (!this.element.isConnected) return observer.disconnect();
      this.measure();
      if (!isPlaced) this.element.scrollTop = this.state.scroll;
      if (this.state.reveal) {
        this.moveTo(this.state.index);
        this.element.classList.add("revealed");
      }
      isPlaced = true;
      this.state.reveal = false;
      this.draw();
    });
    observer.observe(this.element);
    this.content = this.rows.length ? [this.bar, this.element] : [options.empty];
  }

  /** Fits the lines to the view and the width. */
  measure() {
    const rem = parseFloat(getComputedStyle(document.documentElement).fontSize);
    this.element.classList.toggle("tiles", this.isTiled);
    const width = this.body.clientWidth;
    this.across = this.isTiled ? Math.max(2, Math.floor(width / (TILE_WIDTH * rem))) : 1;
    this.height = this.isTiled ? Math.round((0.8 * width) / this.across + CAPTION_HEIGHT * rem) : this.head.offsetHeight;
    const properties = { across: this.across, lines: Math.ceil(this.rows.length / this.across), height: `${this.height}px` };
    for (const [name, value] of Object.entries(properties)) this.element.style.setProperty(`--${name}`, String(value));
  }

  /** Returns the button that switches between rows and tiles. */
  viewButton() {
    const other = this.isTiled ? "list" : "grid";
    const run = () => {
      chosenView(other);
      this.isTiled = !this.isTiled;
      this.measure();
      this.moveTo(this.state.index);
      this.select([]);
      this.bar.querySelector("button")?.focus();
    };
    return button({ label: `Show as ${other}`, icon: other, style: "quiet compact", run });
  }

  selection() {
    const { selected } = this.state;
    return selected.size ? this.rows.filter((row) => selected.has(this.options.key(row))) : [];
  }

  /**
   * Returns what an action on a row applies to: the selection if the row is part of it.
   * @param {T} row
   */
  targets(row) {
    return this.state.selected.has(this.options.key(row)) ? this.selection() : [row];
  }

  /** @param {T[]} rows */
  select(rows) {
    this.state.selected = new Set(rows.map(this.options.key));
    this.all.checked = rows.length === this.rows.length;
    this.all.indeterminate = rows.length > 0 && !this.all.checked;
    const bytes = (rows.length ? rows : this.rows).reduce((sum, row) => sum + (row.size ?? 0), 0);
    const total = rows.length ? `${rows.length.toLocaleString()} selected` : count(this.rows.length, "item");
    const summary = h("span", { class: "summary", role: "status" }, total, bytes > 0 && h("span", {}, ` · ${size(bytes)}`));
    const clear = () => (this.select([]), this.element.focus());
    const actions = rows.length ? this.options.actions(rows) : [];
    const buttons = actions.map((action) => button({ ...action, style: `quiet ${action.style ?? ""}` }));
    if (!rows.length && this.options.tiles !== undefined) buttons.push(this.viewButton());
    const cancel = button({ label: "Clear selection", icon: "close", style: "quiet compact", run: clear });
    fill(this.bar, rows.length > 0 && cancel, summary, h("div", { class: "buttons" }, ...buttons));
    this.bar.classList.toggle("active", rows.length > 0);
    this.draw();
  }

  /** @param {T} row */
  toggle(row) {
    const others = this.selection().filter((other) => other !== row);
    this.select(this.state.selected.has(this.options.key(row)) ? others : [...others, row]);
  }

  selectRange() {
    this.select(this.rows.slice(Math.min(this.anchor, this.state.index), Math.max(this.anchor, this.state.index) + 1));
  }

  sort() {
    const { label, sort, key } = this.options;
    const order = orders.get(label) ?? { column: sort ?? "Name", descending: sort !== undefined };
    const by = (this.columns.find((column) => column.label === order.column) ?? this.columns[0]).order;
    const isFolder = (/** @type {T} */ row) => Number(!sort && row.kind === "folder");
    this.rows.sort((a, b) => {
      const [x, y] = [by(a), by(b)];
      const result = typeof x === "number" && typeof y === "number" ? x - y : COLLATOR.compare(String(x), String(y));
      return isFolder(b) - isFolder(a) || (order.descending ? -result : result) || COLLATOR.compare(a.name, b.name);
    });
    const found = this.rows.findIndex((row) => key(row) === this.state.cursor);
    this.state.index = this.anchor = found >= 0 ? found : Math.max(0, Math.min(this.state.index, this.rows.length - 1));
    const heads = this.columns.map(({ label: column, style }, position) => {
      const isSorted = column === order.column;
      const run = () => {
        orders.set(label, { column, descending: isSorted ? !order.descending : position > 0 });
        Object.assign(this.state, { cursor: undefined, index: 0 });
        this.element.scrollTop = 0;
        this.sort();
        this.head.querySelectorAll("button")[position].focus();
      };
      const control = button({ label: column, style: "quiet", run });
      if (isSorted) control.append(icon(order.descending ? "down" : "up"));
      const direction = isSorted && (order.descending ? "descending" : "ascending");
      return h("div", { role: "columnheader", class: position ? `cell ${style ?? ""}` : "name", "aria-sort": direction }, control);
    });
    fill(this.head, h("label", { class: "tick", role: "columnheader" }, this.all), ...heads, h("div", { class: "more" }));
    this.rendered.clear();
    fill(this.body);
    this.draw();
  }

  /** Renders the visible rows and the cursor's row, and updates their states. */
  draw() {
    const { scrollTop, clientHeight, isConnected } = this.element;
    const { across, height } = this;
    if (!isConnected || !height || this.state.reveal) return;
    this.state.scroll = scrollTop;
    const first = Math.max(0, Math.floor((scrollTop - OVERSCAN) / height)) * across;
    const end = Math.min(this.rows.length, Math.ceil((scrollTop + clientHeight + OVERSCAN) / height) * across);
    const wanted = new Set([this.state.index, ...Array.from({ length: end - first }, (_, offset) => first + offset)]);
    for (const [index, element] of this.rendered) {
      if (!wanted.has(index) && this.rendered.delete(index)) element.remove();
    }
    for (const index of wanted) {
      const element = this.rendered.get(index) ?? this.addRow(index);
      const isSelected = this.state.selected.has(this.options.key(this.rows[index]));
      element.style.setProperty("--line-index", String(Math.floor(index / across)));
      element.style.setProperty("--column", String(index % across));
      element.setAttribute("aria-selected", String(isSelected));
      element.classList.toggle("cursor", index === this.state.index);
      /** @type {HTMLInputElement} */ (element.querySelector("input")).checked = isSelected;
    }
    this.element.setAttribute("aria-activedescendant", `row-${this.state.index}`);
  }

  /** @param {number} index */
  addRow(index) {
    const { options } = this;
    const row = this.rows[index];
    const [name, address] = [shown(row.name), options.href(row)];
    const link = h(address ? "a" : "span", { href: address, tabindex: address && -1, title: name, draggable: "false" }, name);
    const texts = options.columns.map((column) => column.text(row));
    const label = h("div", {}, link, h("small", { "aria-hidden": "true" }, ...texts.map((text) => text && h("span", {}, text))));
    const tick = h("input", { type: "checkbox", tabindex: -1, "aria-label": `Select ${name}` });
    const more = h("button", { class: "quiet compact", tabindex: -1, "aria-label": `Actions for ${name}` }, icon("more"));
    const picture = h("span", { class: "picture" }, icon(options.icon(row)));
    const element = h(
      "div",
      { id: `row-${index}`, class: "row", role: "row", "aria-rowindex": index + 2, "aria-label": [name, row.kind, ...texts].filter(Boolean).join(", ") },
      h("div", { class: "tick", role: "gridcell" }, tick),
      h("div", { class: "name", role: "gridcell" }, picture, label, row.symlink && h("span", { class: "badge" }, "symlink")),
      ...texts.map((text, at) => h("div", { class: `cell ${options.columns[at].style ?? ""}`, role: "gridcell", title: text }, text)),
      h("div", { class: "more", role: "gridcell" }, more),
    );
    options.picture?.(picture, row);
    element.addEventListener("click", (event) => this.onClick(event, index));
    element.addEventListener("dblclick", (event) => {
      if (clickedPlace === options.place && !(/** @type {Element} */ (event.target).closest(".tick, .more, a"))) this.open(row);
    });
    element.addEventListener("contextmenu", (event) => {
      event.preventDefault();
      this.element.focus();
      this.moveTo(index);
      this.showMenu(row, { x: event.clientX, y: event.clientY });
    });
    options.decorate?.(element, row);
    // The document's order is the one in which screen readers read.
    const later = [...this.rendered.keys()].filter((other) => other > index);
    this.body.insertBefore(element, this.rendered.get(Math.min(...later)) ?? null);
    this.rendered.set(index, element);
    return element;
  }

  /** @param {T} row */
  open(row) {
    const address = this.options.href(row);
    if (address) location.hash = address;
  }

  /**
   * @param {T} row
   * @param {Element | {x: number, y: number}} at
   */
  showMenu(row, at) {
    menu("Actions", this.options.actions(this.targets(row)), at);
  }

  /**
   * Moves the cursor, and scrolls it into view.
   * @param {number} wanted
   */
  moveTo(wanted) {
    const { element, state, height } = this;
    element.classList.remove("revealed");
    state.index = Math.max(0, Math.min(wanted, this.rows.length - 1));
    state.cursor = this.options.key(this.rows[state.index]);
    const top = Math.floor(state.index / this.across) * height;
    const least = top + height + this.head.offsetHeight - element.clientHeight;
    element.scrollTop = Math.min(Math.max(element.scrollTop, least), top);
    this.draw();
  }

  /**
   * @param {MouseEvent} event
   * @param {number} index
   */
  onClick(event, index) {
    const [row, target] = [this.rows[index], /** @type {Element} */ (event.target)];
    const isTouch = event instanceof PointerEvent && event.pointerType === "touch";
    if (event.detail < 2 || isTouch) clickedPlace = this.options.place;
    if (clickedPlace !== this.options.place) return event.preventDefault();
    this.element.focus();
    this.moveTo(index);
    if (target.closest(".more")) return this.showMenu(row, /** @type {Element} */ (target.closest(".more")));
    if (event.shiftKey) {
      if (target.closest("a")) event.preventDefault();
      return this.selectRange();
    }
    this.anchor = index;
    if (target.closest("a")) return;
    if (target.closest(".tick") || event.ctrlKey || event.metaKey || (isTouch && this.state.selected.size)) this.toggle(row);
    else if (isTouch && this.options.href(row)) this.open(row);
    else this.select([row]);
  }

  /** @param {KeyboardEvent} event */
  onKey(event) {
    const { index } = this.state;
    const { key } = event;
    const row = this.rows[index];
    const { across } = this;
    const page = Math.max(1, Math.floor(this.element.clientHeight / this.height) - 2) * across;
    const sideways = this.isTiled ? { ArrowRight: 1, ArrowLeft: -1 }[key] : undefined;
    const step = { ArrowDown: across, ArrowUp: -across, PageDown: page, PageUp: -page, Home: -Infinity, End: Infinity }[key] ?? sideways;
    const isCommand = event.ctrlKey || event.metaKey;
    const actions = () => this.options.actions(this.state.selected.size ? this.selection() : [row]);
    if (event.altKey) return;
    if (step !== undefined) {
      this.moveTo(index + step);
      if (event.shiftKey) this.selectRange();
      else this.anchor = this.state.index;
    } else if (key === "ContextMenu" || (key === "F10" && event.shiftKey)) {
      menu("Actions", actions(), this.rendered.get(index)?.lastElementChild ?? this.element);
    } else if (key === "a" && isCommand) this.select(this.rows);
    else if (key === " ") this.toggle(row);
    else if (key === "Escape") this.select([]);
    else if (key === "Enter") this.open(row);
    else if (/^[\p{L}\p{N}._-]$/u.test(key) && !isCommand) this.seek(key, event.timeStamp);
    else {
      const action = ["Delete", "F2"].includes(key) && actions().find((it) => it.key === key);
      if (!action) return;
      attempt(action.run);
    }
    event.preventDefault();
  }

  /**
   * Moves the cursor to the first name that starts with the typed letters.
   * @param {string} letter
   * @param {number} at
   */
  seek(letter, at) {
    const text = (at - this.typed.at < TYPING_MS ? this.typed.text : "") + fold(letter);
    this.typed = { text, at };
    const found = this.rows.findIndex((row) => fold(row.name).startsWith(text));
    if (found >= 0) this.moveTo((this.anchor = found));
  }
}
