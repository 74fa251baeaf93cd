// Draws a line chart over time. Pointing at the chart shows the values of that moment in its legend.

import { make, update, withAttributes } from "./dom.js";

/**
 * @typedef {{ageMs: number, values: Record<string, number>}} Point
 *
 * @typedef {object} Series
 * @property {Point[]} points Oldest first.
 * @property {number} rangeMs The width of the time axis.
 * @property {number} gapMs Points that are further apart are not connected.
 * @property {(ageMs: number) => string} moment Names the time of a point.
 *
 * @typedef {object} Layout
 * @property {Record<string, string>} lines The legend's label for each field.
 * @property {(value: number) => string} format
 * @property {number} minPeak Keeps idle noise from filling the chart.
 * @property {boolean} [isBinary] The axis has round values in powers of 1,024.
 */

const MARGIN = { left: 72, right: 16, top: 10, bottom: 22 };
const LINE_NAMES = ["a", "b"];

/**
 * @param {string} tag
 * @param {Record<string, string | number>} attributes
 */
function svg(tag, attributes, text = "") {
  const element = withAttributes(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes);
  element.textContent = text;
  return element;
}

/**
 * Returns round axis values from 0 to at least `peak`.
 * @param {number} peak
 */
function ticks(peak, isBinary = false) {
  const unit = isBinary ? 1024 ** Math.floor(Math.log2(peak) / 10) : 1;
  const power = unit * 10 ** Math.floor(Math.log10(peak / unit / 4));
  const step = ([1, 2, 5].find((factor) => factor * power * 4 >= peak) ?? 10) * power;
  return Array.from({ length: Math.ceil(peak / step) + 1 }, (_, index) => index * step);
}

/** @param {number} ms */
function age(ms) {
  if (ms === 0) return "now";
  if (ms < 60_000) return `−${ms / 1000} s`;
  return ms < 3_600_000 ? `−${ms / 60_000} min` : `−${ms / 3_600_000} h`;
}

export class Chart {
  /** @type {Series | null} */
  #series = null;
  /** @type {number | null} The pointer's distance from the left edge. */
  #pointer = null;
  #legend = make("span", [], "legend");
  #element;
  #layout;

  /**
   * @param {Element} element An SVG element in a figure with a caption.
   * @param {Layout} layout
   */
  constructor(element, layout) {
    this.#element = element;
    this.#layout = layout;
    element.parentElement?.querySelector("figcaption")?.append(this.#legend);
    for (const type of ["pointerdown", "pointermove", "pointerleave"]) {
      element.addEventListener(type, (event) => {
        const offset = /** @type {PointerEvent} */ (event).clientX - element.getBoundingClientRect().left;
        this.#pointer = type === "pointerleave" ? null : offset;
        this.#draw();
      });
    }
    new ResizeObserver(() => this.#draw()).observe(element);
  }

  /** @param {Series} series */
  show(series) {
    this.#series = series;
    this.#draw();
  }

  #draw() {
    if (!this.#series || this.#element.clientWidth === 0) return;
    const { points, rangeMs, gapMs } = this.#series;
    const { lines, format, minPeak, isBinary } = this.#layout;
    const fields = Object.keys(lines);
    const { left, top } = MARGIN;
    const [right, bottom] = [this.#element.clientWidth - MARGIN.right, this.#element.clientHeight - MARGIN.bottom];
    const levels = ticks(Math.max(minPeak, ...points.flatMap(({ values }) => fields.map((field) => values[field]))), isBinary);
    /** @param {number} ageMs */
    const x = (ageMs) => right - (right - left) * ageMs / rangeMs;
    /** @param {number} value */
    const y = (value) => bottom - (bottom - top) * value / levels[levels.length - 1];
    /** @param {number} index */
    const followsGap = (index) => index > 0 && points[index - 1].ageMs - points[index].ageMs > gapMs;
    /** @param {string} field */
    const path = (field) => points.map(({ ageMs, values }, index) => {
      const position = `${x(ageMs).toFixed(1)},${y(values[field]).toFixed(1)}`;
      // "h0" makes a point between two gaps visible as a dot.
      return index === 0 || followsGap(index) ? `M${position}h0` : `L${position}`;
    }).join("");
    const gaps = points.flatMap(({ ageMs }, index) => followsGap(index) ? [[x(points[index - 1].ageMs), x(ageMs)]] : []);
    const cursor = this.#pointer === null ? null : Math.min(Math.max(this.#pointer, left), right);
    update(this.#element, [
      ...gaps.map(([from, to]) => svg("rect", { class: "gap", x: from, y: top, width: to - from, height: bottom - top })),
      ...levels.flatMap((value) => [
        svg("line", { x1: left, x2: right, y1: y(value), y2: y(value) }),
        svg("text", { x: left - 6, y: y(value) + 4, "text-anchor": "end" }, format(value)),
      ]),
      ...[3, 2, 1, 0].map((thirds) => rangeMs * thirds / 3).flatMap((ageMs) => [
        svg("line", { x1: x(ageMs), x2: x(ageMs), y1: top, y2: bottom + 4 }),
        svg("text", { x: x(ageMs), y: bottom + 18, "text-anchor": "middle" }, age(ageMs)),
      ]),
      ...fields.map((field, index) => svg("path", { d: path(field), class: `line-${LINE_NAMES[index]}` })),
      ...cursor === null ? [] : [svg("line", { class: "cursor", x1: cursor, x2: cursor, y1: top, y2: bottom })],
    ]);
    this.#showLegend(this.#series, cursor === null ? null : rangeMs * (right - cursor) / (right - left));
  }

  /**
   * @param {Series} series
   * @param {number | null} ageMs The moment under the pointer, or null for the latest point.
   */
  #showLegend({ points, gapMs, moment }, ageMs) {
    const { lines, format } = this.#layout;
    /** @param {Point} point */
    const distance = (point) => Math.abs(point.ageMs - (ageMs ?? 0));
    const nearest = points.reduce((best, point) => distance(point) < distance(best) ? point : best, points[0]);
    const values = !nearest || distance(nearest) > 2 * gapMs
      ? [make("span", ageMs === null ? "no recent samples" : "no samples")]
      : Object.entries(lines).map(([field, label], index) =>
        make("span", `${label} ${format(nearest.values[field])}`.trim(), `key-${LINE_NAMES[index]}`));
    update(this.#legend, [...values, make("span", ageMs === null ? "" : moment(ageMs))]);
  }
}
