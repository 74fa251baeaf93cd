// Shows the verdict at the top of the page and in the tab's title, and the alerts below it.

import { byId, make, setText, update, withAttributes } from "./dom.js";
import { bytes, count, plural, printable, sentence } from "./format.js";

/**
 * @typedef {{level: "critical" | "warning" | "info", what: string, todo: string}} Alert
 * @typedef {object} Status
 * @property {string | null} hold
 * @property {number} servers_up
 * @property {number} servers_known
 * @property {number} free_bytes
 * @property {{masters: {up: boolean | null}[]} | null} group
 */

const VERDICTS = {
  healthy: "Healthy",
  attention: "Needs attention",
  critical: "Critical",
  leaderless: "No leader",
  lost: "Connection lost",
};
const LEVELS = { critical: "Critical", warning: "Warning", info: "Note" };
// Groups of alerts that are visible at first.
const GROUPS_SHOWN = 3;

/** @type {Alert[]} */
let latest = [];
/** @type {Set<string>} The keys of the groups that list all their alerts. */
const expanded = new Set();
let showsAllGroups = false;

/**
 * @param {keyof typeof VERDICTS} verdict
 * @param {string} summary
 */
export function showVerdict(verdict, summary) {
  byId("verdict").dataset.verdict = verdict;
  setText(byId("verdict-name"), VERDICTS[verdict]);
  setText(byId("verdict-summary"), sentence(summary));
  document.title = `${VERDICTS[verdict]}: ${printable(summary)} · dfs`;
}

/**
 * Derives the verdict from the leader's alerts. Alerts of level `info` do not affect it.
 * @param {Alert[]} alerts
 * @param {Status} status
 */
export function showClusterVerdict(alerts, status) {
  const [critical, warnings] = ["critical", "warning"].map((level) => alerts.filter((one) => one.level === level).length);
  const facts = [];
  if (critical > 0) facts.push(plural(critical, "critical alert"));
  if (warnings > 0) facts.push(plural(warnings, "warning"));
  if (status.hold !== null) facts.push("master on hold");
  else if (status.servers_known === 0) facts.push("no chunk server has registered yet");
  else facts.push(`${count(status.servers_up)} of ${plural(status.servers_known, "server")} up`);
  const masters = status.group?.masters ?? [];
  if (masters.length > 1) facts.push(`${masters.filter(({ up }) => up).length} of ${masters.length} masters up`);
  if (critical + warnings === 0 && status.servers_up > 0) facts.push(`${bytes(status.free_bytes)} free`);
  showVerdict(critical > 0 ? "critical" : warnings > 0 ? "attention" : "healthy", facts.join(", "));
}

/**
 * Groups alerts that have the same remedy, so that a lost rack takes one entry.
 * @param {Alert[]} alerts
 */
function grouped(alerts) {
  /** @type {Map<string, Alert[]>} */
  const groups = new Map();
  for (const alert of alerts) {
    const key = `${alert.level} ${alert.todo}`;
    if (!groups.get(key)?.push(alert)) groups.set(key, [alert]);
  }
  return [...groups];
}

/** @param {[string, Alert[]]} group */
function entry([key, [first, ...similar]]) {
  const advice = first.todo.split("`").map((part, index) => index % 2 ? make("code", part) : part);
  const text = make("div", [make("span", LEVELS[first.level], "level"), " ", make("strong", first.what), make("small", advice)]);
  const item = make("li", text, first.level);
  if (similar.length === 0) return item;
  const isOpen = expanded.has(key);
  const button = make("button", `${isOpen ? "Hide" : "Show"} ${count(similar.length)} similar`);
  item.append(withAttributes(button, { "data-group": key, "aria-expanded": String(isOpen) }));
  if (isOpen) {
    const list = make("ul", similar.map((alert) => make("li", alert.what)));
    item.append(withAttributes(list, { tabindex: 0, "aria-label": "Similar alerts" }));
  }
  return item;
}

/** @param {Alert[]} alerts Worst first. */
export function showAlerts(alerts) {
  latest = alerts;
  const groups = grouped(alerts);
  const further = groups.slice(GROUPS_SHOWN).flatMap(([, members]) => members).length;
  update(byId("alerts"), (showsAllGroups ? groups : groups.slice(0, GROUPS_SHOWN)).map(entry));
  const more = withAttributes(byId("more-alerts"), { "aria-expanded": String(showsAllGroups) });
  more.hidden = further === 0;
  setText(more, showsAllGroups ? "Show fewer alerts" : `Show ${plural(further, "more alert")}`);
}

byId("alerts").addEventListener("click", ({ target }) => {
  const key = target instanceof HTMLElement ? target.dataset.group : undefined;
  if (key === undefined) return;
  if (!expanded.delete(key)) expanded.add(key);
  showAlerts(latest);
});
byId("more-alerts").addEventListener("click", () => {
  showsAllGroups = !showsAllGroups;
  showAlerts(latest);
});
