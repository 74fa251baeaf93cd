// A table with sorting, a text filter and a row limit. Its controls are built once, so updates do not disturb them.

import { byId, make, setText, update, withAttributes } from "./dom.js";
import { count, plural } from "./format.js";

/**
 * @template Row
 * @typedef {object} Column
 * @property {string} label
 * @property {(row: Row) => string | number | null} value The sort key. Rows without one come last.
 * @property {(row: Row) => import("./dom.js").Content} cell
 * @property {"number" | "long"} [kind] A number is aligned right and sorts descending first. On a phone, a long cell
 *   takes a line of its own.
 */

/**
 * @template Row
 * @typedef {object} Layout
 * @property {string} noun What a row is, in the singular.
 * @property {string} empty The text of a table without rows.
 * @property {Column<Row>[]} columns
 * @property {(row: Row) => string} [text] What the filter searches. Without it, the table has no filter.
 * @property {(row: Row) => number} [rank] The default order: lowest first, then by the first column. Without it, rows
 *   keep the master's order.
 * @property {number} [limit] The number of rows at first.
 */

const IS_PHONE = matchMedia("(max-width: 40rem)").matches;
const FIRST_ROWS = 20;
const FIRST_ROWS_ON_PHONE = 5;
const MORE_ROWS = IS_PHONE ? 20 : 100;
// Puts cs2 before cs10.
const NATURAL = new Intl.Collator("en", { numeric: true });

/**
 * @param {string | number | null} a
 * @param {string | number | null} b
 * @param {number} direction 1 or -1.
 */
function compare(a, b, direction = 1) {
  if (a === null || b === null) return Number(a === null) - Number(b === null);
  return direction * (typeof a === "number" && typeof b === "number" ? a - b : NATURAL.compare(String(a), String(b)));
}

/** @template Row */
export class Table {
  /** @type {Row[]} */
  #rows = [];
  /** @type {Row[]} The rows that pass the filter and the limit, in order. */
  #shown = [];
  /** @type {{column: Column<Row>, direction: number} | null} */
  #sort = null;
  /** @type {WeakSet<Element>} */
  #nearViewport = new WeakSet();
  #observer = new IntersectionObserver((entries) => this.#onScroll(entries), { rootMargin: "50%" });
  #filter = make("input");
  #body = make("tbody");
  #total = make("span", [], "faint");
  #more = make("button");
  #fewer = make("button", "Show fewer");
  #footer = make("div", [this.#total, this.#more, this.#fewer], "table-footer");
  #layout;
  #headers;
  #firstLimit;
  #limit;

  /**
   * @param {string} id An empty table element in a scrolling box, in a section with a `.heading`.
   * @param {Layout<Row>} layout
   */
  constructor(id, layout) {
    this.#layout = layout;
    this.#limit = this.#firstLimit = IS_PHONE ? FIRST_ROWS_ON_PHONE : layout.limit ?? FIRST_ROWS;
    this.#headers = layout.columns.map((column) => {
      const button = make("button", column.label);
      button.addEventListener("click", () => this.#sortBy(column));
      return withAttributes(make("th", button, column.kind), { scope: "col" });
    });
    const table = byId(id);
    table.append(make("thead", make("tr", this.#headers)), this.#body);
    table.parentElement?.after(this.#footer);
    if (layout.text) {
      const label = `Filter ${layout.noun}s`;
      withAttributes(this.#filter, { type: "search", placeholder: label, "aria-label": label, autocapitalize: "off" });
      this.#filter.addEventListener("input", () => this.#render());
      table.closest("section")?.querySelector(".heading")?.append(this.#filter);
    }
    this.#more.addEventListener("click", () => {
      this.#limit += MORE_ROWS;
      this.#render();
      if (this.#more.hidden) this.#fewer.focus({ preventScroll: true });
    });
    this.#fewer.addEventListener("click", () => {
      this.#limit = this.#firstLimit;
      this.#render();
      this.#more.focus();
    });
  }

  /** @param {Row[]} rows */
  show(rows) {
    this.#rows = rows;
    this.#render(this.#firstLimit);
  }

  /** Rebuilds all rows, after an option has changed their cells. */
  redraw() {
    this.#render();
  }

  /**
   * Steps through a column's first direction, the opposite one, and the default order.
   * @param {Column<Row>} column
   */
  #sortBy(column) {
    const first = column.kind === "number" ? -1 : 1;
    if (this.#sort?.column !== column) this.#sort = { column, direction: first };
    else this.#sort = this.#sort.direction === first ? { column, direction: -first } : null;
    for (const header of this.#headers) header.removeAttribute("aria-sort");
    if (this.#sort) {
      const header = this.#headers[this.#layout.columns.indexOf(column)];
      header.setAttribute("aria-sort", this.#sort.direction > 0 ? "ascending" : "descending");
    }
    this.#render();
  }

  /** Returns the rows that contain every word of the filter, in order. */
  #matching() {
    const { text, rank, columns: [first] } = this.#layout;
    const words = this.#filter.value.toLowerCase().split(/\s+/).filter(Boolean);
    const rows = this.#rows.filter((row) => {
      const searched = words.length > 0 && text ? text(row).toLowerCase() : "";
      return words.every((word) => searched.includes(word));
    });
    if (rank) rows.sort((a, b) => rank(a) - rank(b) || compare(first.value(a), first.value(b)));
    const sort = this.#sort;
    if (sort) rows.sort((a, b) => compare(sort.column.value(a), sort.column.value(b), sort.direction));
    return rows;
  }

  /** @param {Row} row */
  #cells(row) {
    return this.#layout.columns.map(({ cell, kind, label }, index) => index === 0
      ? withAttributes(make("th", cell(row)), { scope: "row" })
      : withAttributes(make("td", cell(row), kind), { "data-label": label }));
  }

  /** @param {number} eager How many rows are rebuilt even if they are far from the viewport. */
  #render(eager = Infinity) {
    const matching = this.#matching();
    this.#shown = matching.slice(0, this.#limit);
    this.#renderRows(eager);
    const { noun } = this.#layout;
    const remaining = matching.length - this.#shown.length;
    const isFiltered = matching.length < this.#rows.length;
    const total = isFiltered
      ? `${plural(matching.length, `matching ${noun}`)} (${count(this.#rows.length)} in all)`
      : plural(this.#rows.length, noun);
    setText(this.#total, `Showing ${count(this.#shown.length)} of ${total}`);
    setText(this.#more, `Show ${Math.min(remaining, MORE_ROWS)} more`);
    this.#more.hidden = remaining === 0;
    this.#fewer.hidden = this.#shown.length <= this.#firstLimit;
    this.#footer.hidden = !isFiltered && matching.length <= this.#firstLimit;
    this.#body.closest("section")?.classList.toggle("empty", this.#rows.length === 0 && !this.#filter.value);
  }

  /** @param {number} eager */
  #renderRows(eager) {
    const { columns, empty, noun } = this.#layout;
    const elements = [...this.#body.rows];
    for (const element of elements.splice(Math.max(this.#shown.length, 1))) {
      this.#observer.unobserve(element);
      element.remove();
    }
    if (this.#shown.length === 0) {
      const cell = make("td", this.#rows.length > 0 ? `No ${noun} matches the filter.` : empty, "faint long");
      update(elements[0] ?? this.#addRow(), [withAttributes(cell, { colspan: columns.length })]);
    }
    this.#shown.forEach((row, index) => {
      const element = elements[index];
      // Rebuilding 1,000 rows every second would stall scrolling. Distant rows catch up when they approach the viewport.
      if (element && index >= eager && !this.#nearViewport.has(element)) return;
      update(element ?? this.#addRow(), this.#cells(row));
    });
  }

  #addRow() {
    const element = this.#body.appendChild(make("tr"));
    this.#observer.observe(element);
    return element;
  }

  /** @param {IntersectionObserverEntry[]} entries */
  #onScroll(entries) {
    for (const { target, isIntersecting } of entries) {
      if (isIntersecting) this.#nearViewport.add(target);
      else this.#nearViewport.delete(target);
      const row = this.#shown[/** @type {HTMLTableRowElement} */ (target).sectionRowIndex];
      if (isIntersecting && row) update(target, this.#cells(row));
    }
  }
}

/**
 * Returns a column of numbers, which shows a dash for a missing one.
 * @template Row
 * @param {string} label
 * @param {(row: Row) => number | null} value
 * @param {(value: number, row: Row) => string} format
 * @returns {Column<Row>}
 */
export function numberColumn(label, value, format = count) {
  /** @param {Row} row */
  const cell = (row) => {
    const number = value(row);
    return number === null ? "–" : format(number, row);
  };
  return { label, value, cell, kind: "number" };
}
