// Runs an action on several items, with its progress and a way to stop it.

import { ApiError, watch } from "./api.js";
import { inform, present, titled } from "./dialogs.js";
import { button, explain, h, toast } from "./dom.js";
import { count, size, subject } from "./format.js";
import { refresh } from "./route.js";

/** @typedef {import("./api.js").Progress} Progress */
/**
 * Sends a long request for the current item, and shows its progress.
 * @typedef {(name: string, body: object, options?: {method?: string, observe?: (progress: Progress) => void}) => Promise<any>} Send
 */

/** Work that takes longer than this shows its progress. */
const PATIENCE_MS = 600;
/** How long a stop waits for the request to end or to report. A short request thus still gets its result. */
const STOP_MS = 1000;
/** The time that the gateway gets to notice a stop, before the page is reloaded. */
const SETTLE_MS = 300;
const FAILURES_SHOWN_MAX = 20;

let running = 0;

/** Returns whether leaving the page would stop an action. */
export const isWorking = () => running > 0;

/**
 * Lists the reasons for which items were left out.
 * @param {string} title
 * @param {string[]} reasons
 * @param {number} total
 */
export function showFailures(title, reasons, total = reasons.length) {
  const list = reasons.slice(0, FAILURES_SHOWN_MAX).map((text) => h("li", {}, explain(text)));
  inform(title, h("ul", {}, ...list), total > list.length && h("p", {}, `And ${(total - list.length).toLocaleString()} more.`));
}

/** @param {Progress} progress */
function describe({ items, bytes, total_items, total_bytes }) {
  const ofItems = total_items >= Math.max(items, 2) ? `${items.toLocaleString()} of ${count(total_items, "item")}` : items > 1 && count(items, "item");
  return [ofItems, total_bytes > 0 && `${size(bytes)} of ${size(Math.max(bytes, total_bytes))}`].filter(Boolean).join(" · ");
}

/**
 * Returns the finished share of one request, or `undefined` if its size is unknown. An item takes about as long as 1 MiB.
 * @param {Progress} progress
 */
function share({ items, bytes, total_items, total_bytes }) {
  return total_items ? Math.min(1, (items + bytes / 2 ** 20) / (total_items + total_bytes / 2 ** 20)) : undefined;
}

/**
 * Applies `work` to each item. Then reloads the page and reports the result.
 * @template {{name: string}} T
 * @param {T[]} items
 * @param {string} doing Such as "Deleting".
 * @param {(item: T, send: Send) => Promise<unknown>} work Resolves to `false` if it has skipped the item.
 * @param {(done: T[]) => string} summary
 * @param {object} options
 * @param {string} [options.title]
 * @param {string} [options.stopped] Says what remains of an item after a stop.
 * @param {boolean} [options.mustFinish] The current item cannot be stopped.
 * @param {() => import("./dom.js").Action | undefined} [options.offer] Returns a button for the report.
 */
export async function forEach(items, doing, work, summary, { title, stopped = "", mustFinish = false, offer } = {}) {
  const [done, failures, request] = [/** @type {T[]} */ ([]), /** @type {string[]} */ ([]), new AbortController()];
  const [bar, detail] = [h("progress", { max: items.length, "aria-label": doing }), h("p", { class: "detail" })];
  const stop = button({ label: mustFinish && items.length === 1 ? "Hide" : "Stop", run: () => dialog.close() });
  const dialog = titled(title ?? `${doing} ${subject(items)}`, bar, detail, h("div", { class: "buttons" }, stop));
  let [index, isStopped, isOver] = [0, false, false];

  /** @param {Progress} [progress] */
  function show(progress) {
    const part = progress && share(progress);
    if (part !== undefined || items.length > 1) bar.value = index + (part ?? 0);
    const position = items.length > 1 && `${subject([items[index]])} (${(index + 1).toLocaleString()} of ${items.length.toLocaleString()})`;
    detail.textContent = [position, progress && describe(progress)].filter(Boolean).join(" · ");
  }
  /** @type {Send} */
  const send = (name, body, { method = "POST", observe } = {}) =>
    watch(name, { method, body, signal: request.signal }, (progress, isLast) => {
      observe?.(progress);
      show(progress);
      if (isStopped && !isLast && !mustFinish) request.abort();
    });
  const timer = setInterval(async () => {
    // A question about a conflict must stay on top.
    if (document.querySelector("dialog[open]")) return;
    clearInterval(timer);
    await present(dialog);
    isStopped = true;
    if (!mustFinish) setTimeout(() => isOver || request.abort(), STOP_MS);
  }, PATIENCE_MS);

  running++;
  for (; index < items.length && !isStopped; index++) {
    show();
    try {
      if ((await work(items[index], send)) !== false) done.push(items[index]);
    } catch (error) {
      if (request.signal.aborted) break;
      failures.push(explain(error));
      // The others would fail in the same way.
      if (error instanceof ApiError && [0, 401, 503].includes(error.status)) break;
    }
  }
  running--;
  isOver = true;
  clearInterval(timer);
  const ending = isStopped && index < items.length && `Stopped. ${request.signal.aborted ? stopped : ""}`;
  dialog.close();
  if (request.signal.aborted) await new Promise((resolve) => setTimeout(resolve, SETTLE_MS));
  refresh();
  const [report, action] = [[done.length > 0 && summary(done), ending].filter(Boolean).join(" ").trim(), offer?.()];
  if (report) toast(report, false, action);
  if (failures.length === 1) toast(failures[0], true, report ? undefined : action);
  if (failures.length > 1) {
    showFailures(`${doing} failed for ${count(failures.length, "item")}`, failures);
    if (action && !report) toast(`${doing} did not finish.`, true, action);
  }
}
