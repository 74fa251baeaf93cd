// The tables of the busiest users, clients and jobs.

import { byId, shortened } from "./dom.js";
import { count, rate } from "./format.js";
import { Table, numberColumn } from "./table.js";

/**
 * @typedef {object} Activity
 * @property {number} ops_per_s
 * @property {number} changes_per_s
 * @property {number} master_permille
 * @property {number} read_bytes_per_s
 * @property {number} written_bytes_per_s
 * @property {number} waited_us_per_s
 */

/** @typedef {{uid: number | null, client: string | null, job: string | null, activity: Activity}} Row */
/** @typedef {"user" | "client" | "job"} Grouping */

/** @type {Grouping[]} */
const GROUPINGS = ["user", "client", "job"];

/** @type {Record<number, string | null>} The names that the master's machine has for uids. */
let userNames = {};

/** @param {Row} row */
function user({ uid }) {
  if (uid === null) return "unknown";
  return userNames[uid] ? `${userNames[uid]}, uid ${uid}` : `uid ${uid}`;
}

/** @type {Record<Grouping, (row: Row) => string>} */
const NAMES = {
  user,
  client: (row) => row.client ?? "unknown",
  job: (row) => `${row.job ?? "no job"} (${user(row)})`,
};

/** @type {{by: Grouping, rows: Row[]}[]} */
let reports = [];
/** @type {Grouping} */
let grouping = "user";

/** @type {Table<Row>} */
const table = new Table("activity-table", {
  noun: "row",
  empty: "No activity in the last seconds.",
  limit: 5,
  columns: [
    { label: "Name", value: (row) => NAMES[grouping](row), cell: (row) => shortened(NAMES[grouping](row)) },
    numberColumn("Operations", (row) => row.activity.ops_per_s, (value) => `${count(value)}/s`),
    numberColumn("Changes", (row) => row.activity.changes_per_s, (value) => `${count(value)}/s`),
    numberColumn("Master", (row) => row.activity.master_permille, (value) => `${Math.round(value / 10)} %`),
    numberColumn("Read", (row) => row.activity.read_bytes_per_s, rate),
    numberColumn("Written", (row) => row.activity.written_bytes_per_s, rate),
    numberColumn("Waiting", (row) => row.activity.waited_us_per_s, (value) => `${count(Math.round(value / 1000))} ms/s`),
  ],
});

/**
 * @param {typeof reports} latest
 * @param {typeof userNames} names
 */
export function showActivity(latest, names) {
  [reports, userNames] = [latest, names];
  for (const by of GROUPINGS) byId(`by-${by}`).setAttribute("aria-pressed", String(by === grouping));
  table.show(reports.find((report) => report.by === grouping)?.rows ?? []);
}

for (const by of GROUPINGS) {
  byId(`by-${by}`).onclick = () => {
    grouping = by;
    showActivity(reports, userNames);
  };
}
