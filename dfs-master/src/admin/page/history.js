// Keeps the last 30 minutes and the last day of samples, and charts the range that the user selects.

import { Chart } from "./chart.js";
import { byId, setText } from "./dom.js";
import { bytes, count, duration, latency, localTime, rate } from "./format.js";

/** @typedef {Record<string, number>} Sample */

const MINUTE_MS = 60_000;
const RECENT_MS = 30 * MINUTE_MS;
const DAY_MS = 24 * 60 * MINUTE_MS;
// Recent samples are 2 s apart, and the day's are 1 min apart.
const RECENT_GAP_MS = 6000;
const DAY_GAP_MS = 100_000;
const RETRY_MS = 10_000;
const COMPACT = new Intl.NumberFormat("en-US", { notation: "compact", maximumSignificantDigits: 3 });

/** @param {number} value */
const shortCount = (value) => value < 100_000 ? count(value) : COMPACT.format(value);

const LOAD_CHARTS = [
  new Chart(byId("throughput"), { lines: { bytes_out_per_s: "out", bytes_in_per_s: "in" }, format: rate, minPeak: 1e6 }),
  new Chart(byId("requests"), { lines: { requests_per_s: "" }, format: (value) => `${shortCount(value)}/s`, minPeak: 10 }),
  new Chart(byId("latency"), { lines: { p99_us: "" }, format: latency, minPeak: 1000 }),
];
const DAY_CHARTS = [
  new Chart(byId("used-space"), {
    lines: { used_bytes: "used", total_bytes: "total" }, format: bytes, minPeak: 1 << 20, isBinary: true,
  }),
  new Chart(byId("servers-up"), { lines: { servers_up: "" }, format: count, minPeak: 4 }),
  new Chart(byId("below-goal"), { lines: { chunks_below_goal: "" }, format: shortCount, minPeak: 4 }),
];

/** @type {Sample[]} Oldest first. `at_ms` is the leader's monotonic clock. */
let samples = [];
/** @type {{entries: Sample[], nowMs: number}} */
let day = { entries: [], nowMs: 0 };
let showsDay = false;
/** @type {number | null} The leader's term, or null if the samples must be fetched again. */
let term = null;
/** @type {AbortController | undefined} */
let request;
/** @type {ReturnType<typeof setTimeout> | undefined} */
let refetchTimer;

export const recentSamples = () => samples;

function drawRecent() {
  const now = samples.at(-1)?.at_ms ?? 0;
  const points = samples.map((values) => ({ ageMs: now - values.at_ms, values }));
  // A new leader has few samples, which would be unreadable on the full axis.
  const rangeMs = [1, 3, 6, 15].map((minutes) => minutes * MINUTE_MS).find((ms) => ms >= (points[0]?.ageMs ?? 0)) ?? RECENT_MS;
  /** @param {number} ageMs */
  const moment = (ageMs) => `${duration(Math.round(ageMs))} ago`;
  for (const chart of LOAD_CHARTS) chart.show({ points, rangeMs, gapMs: RECENT_GAP_MS, moment });
}

function drawDay() {
  const points = day.entries
    .map((values) => ({ ageMs: day.nowMs - values.unix_s * 1000, values }))
    .filter(({ ageMs }) => ageMs >= 0 && ageMs <= DAY_MS);
  /** @param {number} ageMs */
  const moment = (ageMs) => `at ${localTime(day.nowMs - ageMs).slice(-8, -3)}`;
  for (const chart of [...LOAD_CHARTS, ...DAY_CHARTS]) chart.show({ points, rangeMs: DAY_MS, gapMs: DAY_GAP_MS, moment });
}

async function fetchHistory() {
  clearTimeout(refetchTimer);
  request?.abort();
  const { signal } = request = new AbortController();
  // The next request also ends this one if it hangs.
  refetchTimer = setTimeout(fetchHistory, RETRY_MS);
  try {
    const response = await fetch("/api/v1/history?leader=1", { signal });
    if (!response.ok) throw new Error(`HTTP ${response.status}`);
    /** @type {{samples: Sample[], day?: Sample[], now_unix_s?: number}} */
    const history = await response.json();
    const last = history.samples.at(-1)?.at_ms ?? -1;
    samples = [...history.samples, ...samples.filter(({ at_ms }) => at_ms > last)];
    day = { entries: history.day ?? [], nowMs: (history.now_unix_s ?? 0) * 1000 };
  } catch {
    if (!signal.aborted) setText(byId("history-note"), "Cannot load the history. Retrying.");
    return;
  }
  clearTimeout(refetchTimer);
  setText(byId("history-note"), "");
  if (showsDay) refetchTimer = setTimeout(fetchHistory, MINUTE_MS);
  (showsDay ? drawDay : drawRecent)();
}

/**
 * Takes the sample of an update, if it has one.
 * @param {Sample | null} sample
 * @param {number} leaderTerm
 */
export function addSample(sample, leaderTerm) {
  if (leaderTerm !== term) {
    // Another leader's clock is unrelated, so its samples cannot be mixed with these.
    [term, samples] = [leaderTerm, []];
    fetchHistory();
  } else if (!sample) {
    return;
  }
  if (sample) samples = [...samples.filter(({ at_ms }) => at_ms < sample.at_ms && sample.at_ms - at_ms <= RECENT_MS), sample];
  if (!showsDay) drawRecent();
}

/** Notes that updates were missed. The next update then fetches the history again. */
export function interruptHistory() {
  term = null;
  clearTimeout(refetchTimer);
  request?.abort();
}

/** @param {boolean} isDay */
function selectRange(isDay) {
  showsDay = isDay;
  byId("range-recent").setAttribute("aria-pressed", String(!isDay));
  byId("range-day").setAttribute("aria-pressed", String(isDay));
  byId("load").classList.toggle("shows-day", isDay);
  (isDay ? drawDay : drawRecent)();
  if (isDay && term !== null) fetchHistory();
}

byId("range-recent").addEventListener("click", () => selectRange(false));
byId("range-day").addEventListener("click", () => selectRange(true));
