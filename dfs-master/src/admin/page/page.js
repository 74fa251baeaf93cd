// Renders the updates from /api/v1/events. Names are untrusted, so all cluster data is inserted as text.
"use strict";

const SAMPLE_MS = 2000;
const HISTORY_MS = 30 * 60000;
const HEAT_SAMPLES = 60;
const STALE_MS = 5000;
// Characters that stay visible at the end of a shortened name.
const NAME_TAIL = 8;

// Load samples, oldest first.
let samples = [];
let staleTimer;

const byId = (id) => document.getElementById(id);

// Escapes control characters and bidirectional overrides, which could disguise a name.
function printable(text) {
  return String(text).replace(/[\p{Cc}\u2028-\u202e\u2066-\u2069]/gu, (char) =>
    ({ "\n": "\\n", "\r": "\\r", "\t": "\\t" })[char] ?? `\\u{${char.codePointAt(0).toString(16)}}`);
}

function make(tag, content = [], className = "") {
  const element = document.createElement(tag);
  element.append(...[content].flat().map((part) => part instanceof Node ? part : printable(part)));
  if (className) element.className = className;
  return element;
}

// Replaces only the nodes that changed, so that selections and tooltips survive an update.
function update(parent, children) {
  children.forEach((child, index) => {
    const old = parent.childNodes[index];
    if (!old) parent.append(child);
    else if (old.cloneNode().isEqualNode(child.cloneNode())) update(old, [...child.childNodes]);
    else old.replaceWith(child);
  });
  while (parent.childNodes.length > children.length) parent.lastChild.remove();
}

function bytes(count) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  let unit = 0;
  while (count >= 1024 && unit + 1 < units.length) { count /= 1024; unit += 1; }
  // Rounds down, as `dfs status` does.
  return `${unit > 0 && count < 100 ? (Math.floor(count * 10) / 10).toFixed(1) : Math.floor(count)} ${units[unit]}`;
}

function duration(ms) {
  const s = Math.floor(ms / 1000);
  if (s < 1) return `${ms} ms`;
  if (s < 60) return `${s} s`;
  if (s < 3600) return `${Math.floor(s / 60)} min ${s % 60} s`;
  if (s < 86400) return `${Math.floor(s / 3600)} h ${Math.floor(s % 3600 / 60)} min`;
  return `${Math.floor(s / 86400)} d ${Math.floor(s % 86400 / 3600)} h`;
}

const rounded = (value) => value >= 100 ? Math.round(value) : Number(value.toPrecision(3));
const latency = (us) => us < 1e6 ? `${rounded(us / 1000)} ms` : `${rounded(us / 1e6)} s`;
const rate = (perSecond) => `${rounded(Math.round(perSecond / 1e4) / 100)} MB/s`;
const count = (value) => value.toLocaleString("en-US");
const prose = (text, tone = "") => make("span", text, `prose ${tone}`);

// Formats local time as YYYY-MM-DD HH:MM:SS.
function time(ms) {
  return make("time", new Date(ms).toLocaleString("sv-SE"), "faint");
}

// Shortens a name in the middle if it does not fit. The tooltip has the full name.
function shortened(text, tone = "") {
  const chars = [...printable(text)];
  const parts = chars.length > NAME_TAIL + 4 ? [chars.slice(0, -NAME_TAIL), chars.slice(-NAME_TAIL)] : [chars];
  const element = make("span", parts.map((part) => make("span", part.join(""))), `name ${tone}`);
  element.title = chars.join("");
  return element;
}

function tile(label, value, { tone, note = "" } = {}) {
  return make("div", [make("dt", label), make("dd", [value, make("small", note, "faint")], tone)]);
}

function fill(id, rows, emptyText) {
  const table = byId(id);
  const columns = table.tHead.rows[0].cells;
  const cell = (content, index) => index === 0
    ? Object.assign(make("th", content), { scope: "row" })
    : make("td", content, columns[index].className);
  const empty = Object.assign(make("td", emptyText, "faint"), { colSpan: columns.length });
  update(table.tBodies[0], rows.length > 0 ? rows.map((row) => make("tr", row.map(cell))) : [make("tr", empty)]);
}

function showAlerts(alerts, emptyText = "No alerts.") {
  const advice = (text) => text.split("`").map((part, index) => index % 2 ? make("code", part) : part);
  const items = alerts.map((alert) =>
    make("li", [make("strong", alert.what), make("small", advice(alert.todo))], alert.level));
  update(byId("alerts"), items.length > 0 ? items : [make("li", emptyText, "none")]);
  document.title = alerts.length > 0 ? `(${alerts.length}) dfs` : "dfs";
}

function showSummary(status, onHold) {
  const { data, servers_up: up, servers_known: known } = status;
  const unsized = data.deleting_unsized > 0 ? `plus ${count(data.deleting_unsized)} replicas of unknown size` : "";
  update(byId("tiles"), [
    ...status.group ? [mastersTile(status.group)] : [],
    onHold
      ? tile("Servers running", `${up + status.servers_waiting} of ${known}`, { tone: "warn", note: "master on hold" })
      : tile("Servers up", `${up} of ${known}`, { tone: up === known ? "good" : "bad" }),
    onHold
      ? tile("Stored", "unknown")
      : tile("Stored", bytes(data.stored_bytes), { note: `${bytes(data.replica_bytes)} with replicas` }),
    tile("Awaiting deletion", bytes(data.deleting_bytes), { note: unsized }),
    onHold || up === 0
      ? tile("Free space", "unknown")
      : tile("Free space", bytes(status.free_bytes), { note: `of ${bytes(status.total_bytes)}` }),
    tile("Inodes", count(status.inodes)),
    tile("Clients", count(status.sessions)),
  ]);
}

function mastersTile({ masters }) {
  const up = masters.filter((master) => master.up).length;
  return tile("Masters up", `${up} of ${masters.length}`, { tone: up === masters.length ? "good" : "bad" });
}

// Follows GroupReport::failures_tolerated.
function tolerance({ masters }) {
  const voters = masters.filter((master) => master.role !== "learner");
  const healthy = voters.filter((master) => master.up && !master.catching_up);
  const spare = Math.max(0, healthy.length - Math.floor(voters.length / 2) - 1);
  return `Voters: ${voters.length}. Failures tolerated: ${spare}.`;
}

function masterState(master) {
  if (master.up === false) return make("span", "down", "bad");
  if (master.trouble !== null) return prose(master.trouble, "bad");
  if (master.catching_up) return make("span", "catching up", "warn");
  return master.up ? make("span", "up", "good") : make("span", "unknown");
}

function showGroup(group) {
  document.body.classList.toggle("grouped", Boolean(group));
  if (!group) return;
  const detail = group.serving ? tolerance(group) : "Only the leader knows the state of every member.";
  update(byId("masters-note"), [make("span", `Term ${group.term}. ${detail}`)]);
  fill("master-table", group.masters.map((master) => [
    [shortened(master.name), shortened(master.address, "faint")],
    master.id,
    [make("span", master.role), make("div", master.id === group.me ? "this master" : "", "faint")],
    masterState(master),
    master.id === group.me || master.silent_ms === null ? "–" : `${duration(master.silent_ms)} ago`,
    master.behind === null ? "–" : count(master.behind),
    shortened(master.version || "–"),
  ]), "This master has not received the member list yet.");
}

function showStandby({ message, alerts, group }) {
  document.body.classList.add("standby");
  const advice = group.leader === null || group.leader === group.me
    ? "Cluster data is available again once a leader serves requests."
    : "Open the leader's status page for the cluster's data and alerts.";
  update(byId("standby"), [make("strong", `${message[0].toUpperCase()}${message.slice(1)}.`), make("small", advice)]);
  update(byId("about"), []);
  showAlerts(alerts, "No alerts on this master.");
  showGroup(group);
}

function serverState(server, onHold) {
  const state = (text, tone, note = "") => [make("span", text, tone), make("div", note, "faint")];
  if (server.removed) return state("removed");
  if (server.waiting) return state("waiting", "warn", "master on hold");
  if (!server.up && server.removable && server.given_up === 0) return state("drained", "", "stopped");
  if (!server.up && onHold) return state("no contact", "warn", "master on hold");
  if (server.maintenance_ms !== null) {
    return state("maintenance", "warn", `${server.up ? "up" : "down"}, ${duration(server.maintenance_ms)} left`);
  }
  if (!server.up) return state("down", "bad", server.silent_ms === null ? "" : `for ${duration(server.silent_ms)}`);
  if (server.draining) return state(server.removable ? "drained" : "draining", "warn");
  return state("up", "good");
}

function diskUsage(disk) {
  const max = Math.max(disk.total_bytes, 1);
  const meter = Object.assign(make("meter"), { max, high: max * 0.9, value: disk.total_bytes - disk.free_bytes });
  meter.setAttribute("aria-label", "Used space");
  const free = ` ${bytes(disk.free_bytes)} free of ${bytes(disk.total_bytes)}`;
  const element = make("div", [meter, free, shortened(disk.path, "faint")]);
  if (disk.failed !== null) element.append(prose(`failed: ${disk.failed}`, "bad"));
  else if (disk.stalled) element.append(prose("not responding", "warn"));
  return element;
}

function showServers(servers, onHold) {
  fill("server-table", servers.map((server) => [
    [shortened(server.name), shortened(server.addr.tcp, "faint")],
    serverState(server, onHold),
    ...[
      server.utilisation_unknown ? "unknown" : `${Math.round(server.utilisation_permille / 10)}%`,
      count(server.queue),
      rate(server.traffic.bytes_in_per_s),
      rate(server.traffic.bytes_out_per_s),
      latency(server.traffic.service_p50_us),
      latency(server.traffic.service_p99_us),
    ].map((value) => server.up ? value : "–"),
    count(server.replicas),
    server.disks.map(diskUsage),
  ]), "No chunk server has registered.");
}

function svg(tag, attributes, text = "") {
  const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [key, value] of Object.entries(attributes)) element.setAttribute(key, value);
  element.textContent = text;
  return element;
}

// Returns round axis values from 0 to at least `peak`.
function ticks(peak) {
  const power = 10 ** Math.floor(Math.log10(peak / 4));
  const step = [1, 2, 5, 10].find((factor) => factor * power * 4 >= peak) * power;
  return Array.from({ length: Math.ceil(peak / step) + 1 }, (_, index) => index * step);
}

// Plots sample fields over time. `minPeak` keeps idle noise from filling the chart.
function chart(element, fields, format, minPeak) {
  const [left, right, top, bottom] = [80, element.clientWidth - 16, 12, element.clientHeight - 22];
  const now = samples.at(-1)?.at_ms ?? 0;
  const range = [60000, 180000, 360000, 900000].find((ms) => ms >= now - (samples[0]?.at_ms ?? 0)) ?? HISTORY_MS;
  const levels = ticks(Math.max(minPeak, ...samples.flatMap((sample) => fields.map((field) => sample[field]))));
  const x = (age) => right - (right - left) * age / range;
  const y = (value) => bottom - (bottom - top) * value / levels.at(-1);
  const ago = (ms) => ms === 0 ? "now" : ms < 60000 ? `−${ms / 1000} s` : `−${ms / 60000} min`;
  const path = (field) => samples.map((sample, index) => {
    const afterGap = index === 0 || sample.at_ms - samples[index - 1].at_ms > 3 * SAMPLE_MS;
    return `${afterGap ? "M" : "L"}${x(now - sample.at_ms).toFixed(1)},${y(sample[field]).toFixed(1)}`;
  }).join("");
  element.replaceChildren(
    ...levels.flatMap((value) => [
      svg("line", { x1: left, x2: right, y1: y(value), y2: y(value) }),
      svg("text", { x: left - 6, y: y(value) + 4, "text-anchor": "end" }, format(value)),
    ]),
    ...[3, 2, 1, 0].map((thirds) => range * thirds / 3).flatMap((age) => [
      svg("line", { x1: x(age), x2: x(age), y1: top, y2: bottom + 4 }),
      svg("text", { x: x(age), y: bottom + 18, "text-anchor": "middle" }, ago(age)),
    ]),
    ...fields.map((field, index) => svg("path", { d: path(field), class: ["line-a", "line-b"][index] })),
  );
}

function showCharts() {
  chart(byId("throughput"), ["bytes_out_per_s", "bytes_in_per_s"], rate, 1e6);
  chart(byId("latency"), ["p99_us"], latency, 1000);
  const last = samples.at(-1);
  if (!last) return;
  update(byId("throughput-now"), [
    make("span", `■ out ${rate(last.bytes_out_per_s)} `, "key-a"),
    make("span", `■ in ${rate(last.bytes_in_per_s)}`, "key-b"),
  ]);
  update(byId("latency-now"), [make("span", `■ ${latency(last.p99_us)}`, "key-a")]);
}

function heatStrip(chunk, recent, peak) {
  const rates = recent.map((sample) => sample.hot.find((hot) => hot.chunk === chunk)?.read_bytes_per_s ?? 0);
  const strip = make("span", [...Array(HEAT_SAMPLES - rates.length).fill(0), ...rates].map((value) => {
    const cell = make("i");
    if (value > 0) cell.style.setProperty("--share", (value / peak).toFixed(2));
    return cell;
  }), "cells");
  strip.setAttribute("role", "img");
  strip.title = `peak ${rate(Math.max(0, ...rates))}`;
  return strip;
}

function showHeat(chunks, policy) {
  const recent = samples.slice(-HEAT_SAMPLES);
  const peak = Math.max(1e6, ...recent.flatMap((sample) => sample.hot.map((hot) => hot.read_bytes_per_s)));
  const [max, min] = policy.effective;
  byId("heat-note").textContent = chunks.length === 0 ? "" : `Thresholds per replica: max ${max}, min ${min}. `
    + `Full colour is ${rate(peak)}. Load counts one unit per request and one per 64 KiB.`;
  fill("heat-table", chunks.map((chunk) => [
    shortened(chunk.path),
    chunk.index,
    rate(chunk.read_bytes_per_s),
    `${count(chunk.read_requests_per_s)}/s`,
    `${count(Math.round(chunk.write_milli / 1000))} units/s`,
    `${chunk.replicas.length}${chunk.to_come > 0 ? ` (+${chunk.to_come})` : ""}`,
    chunk.goal,
    shortened(chunk.replicas.join(", ")),
    heatStrip(chunk.chunk, recent, peak),
  ]), "No recent reads or writes.");
}

function showChanges(changes) {
  fill("change-list", changes.map((change) => [
    time(change.unix_s * 1000),
    shortened(change.path || `chunk ${change.chunk}`),
    prose(change.what),
  ]), "No changes since the master started.");
}

function showEvents(events) {
  fill("event-table", events.map((event) => [
    time(event.time_ms),
    make("span", event.severity, { warning: "warn", error: "bad" }[event.severity]),
    prose(event.message),
    prose(event.caller ?? ""),
  ]).reverse(), "No events.");
}

function showChunks(status, policy, onHold) {
  // These counts depend on reports from registered servers.
  const health = (label, value) =>
    onHold ? tile(label, "unknown") : tile(label, count(value), { tone: value > 0 ? "bad" : "" });
  update(byId("chunk-tiles"), [
    tile("Chunks", count(status.chunks), { note: `default goal ${status.goal}` }),
    health("Below goal", status.chunks_below_goal),
    health("Recovering", status.chunks_recovering),
    health("Unavailable", status.chunks_unavailable),
    health("Corrupt blocks", status.blocks_damaged),
    health("Unrecoverable blocks", status.blocks_hopeless),
    health("Unknown replicas", status.replicas_unknown),
    health("Diverged replicas", status.replicas_diverged),
    tile("Open for writing", count(status.chunks_open)),
    tile("Rebalancing", count(status.moving)),
    tile("Surplus replicas", `+${policy.raising} / −${policy.lowering}`, { note: "in progress" }),
    tile("Awaiting deletion", count(status.data.deleting_chunks)),
  ]);
}

function showProtection(report) {
  const { quotas_full: full, snapshot_schedules_failing: failing, trash_purged_early_ago_ms: purged } = report;
  update(byId("protection-tiles"), [
    tile("Quotas", count(report.quotas), full > 0 ? { tone: "warn", note: `${count(full)} full` } : {}),
    tile("Trash", bytes(report.trash_bytes), { note: `${count(report.trash_entries)} entries` }),
    tile("Trash retention", report.trash_keep_s > 0 ? duration(report.trash_keep_s * 1000) : "off", { note: "at the root" }),
    tile("Purged early", count(report.trash_purged_early),
      purged === null ? {} : { tone: "warn", note: `last ${duration(purged)} ago` }),
    tile("Snapshots", count(report.snapshots), { note: `${bytes(report.snapshot_bytes)} only in snapshots` }),
    tile("Schedules", count(report.snapshot_schedules), failing > 0 ? { tone: "bad", note: `${count(failing)} failing` } : {}),
  ]);
}

function showClients(sessions, onHold) {
  const absent = () => onHold ? make("span", "master on hold", "warn") : make("span", "disconnected", "bad");
  fill("mount-table", sessions.map((session) => [
    shortened(session.name),
    session.connected ? make("span", "connected", "good") : absent(),
    `${duration(session.silent_ms)} ago`,
    count(session.open_files),
    count(session.locks),
  ]), "No clients.");
}

function showMaster(status, master, onHold) {
  const percentiles = (label, p50, p99) => tile(label, `p50 ${latency(p50)}`, { note: `p99 ${latency(p99)}` });
  const since = (index) => count(status.last_index - index);
  update(byId("master-tiles"), [
    tile("State", onHold ? "on hold" : "active", { tone: onHold ? "bad" : "good", note: `term ${status.term}` }),
    tile("Uptime", duration(status.uptime_ms)),
    tile("Last log record", count(status.last_index), { note: `${since(status.durable_index)} not yet synced` }),
    tile("Checkpoint age", duration(master.snapshot_age_ms), { note: `${since(status.snapshot_index)} records` }),
    percentiles("Request latency", master.answer_p50_us, master.answer_p99_us),
    percentiles("Log sync latency", master.sync_p50_us, master.sync_p99_us),
    tile("Requests in flight", count(master.queue)),
  ]);
  fill("copy-table", status.copies.map((copy) => [
    shortened(copy.server),
    copy.trouble ? prose(copy.trouble, "bad") : onHold ? "paused" : copy.up ? "active" : "offline",
    ...[copy.index, copy.behind].map((value) => copy.up || copy.index > 0 ? count(value) : "–"),
  ]), "No log mirrors.");
}

function show(view) {
  const { status, sample, policy } = view;
  const onHold = status.hold !== null;
  document.body.classList.remove("standby");
  if (sample !== null) {
    samples = [...samples.filter(({ at_ms }) => at_ms < sample.at_ms && sample.at_ms - at_ms <= HISTORY_MS), sample];
  }
  update(byId("about"), [make("span", `cluster ${status.cluster}, version ${status.version}`)]);
  showAlerts(view.alerts);
  showSummary(status, onHold);
  showGroup(status.group);
  showServers(view.servers.servers, onHold);
  showCharts();
  showHeat(view.heat.chunks, policy);
  showChanges(view.changes.changes);
  showEvents(view.event_log.events);
  showChunks(status, policy, onHold);
  showProtection(status.protection);
  showClients(view.sessions.sessions, onHold);
  showMaster(status, view.master, onHold);
}

function showConnection(problem) {
  byId("live").textContent = problem ? `Not updating: ${problem}` : "live";
  byId("live").className = problem ? "lost" : "";
  document.body.classList.toggle("stale", Boolean(problem));
  // A frozen master or a network partition leaves the stream open.
  clearTimeout(staleTimer);
  if (!problem) staleTimer = setTimeout(showConnection, STALE_MS, "the master is not responding");
}

async function start() {
  try {
    const response = await fetch("/api/v1/history");
    if (response.ok) samples = (await response.json()).samples;
  } catch { /* The charts fill up from live samples. */ }
  showCharts();
  addEventListener("resize", showCharts);
  const stream = new EventSource("/api/v1/events");
  for (const [name, render] of [["view", show], ["standby", showStandby]]) {
    stream.addEventListener(name, (event) => {
      render(JSON.parse(event.data));
      showConnection(null);
      document.body.dataset.ready = "yes";
    });
  }
  stream.addEventListener("refused", (event) => showConnection(JSON.parse(event.data)));
  // Without a login, the master replaces the page with the reason, which also clears the cluster's data.
  stream.addEventListener("login", () => location.reload());
  stream.onerror = async () => {
    showConnection("cannot reach the master");
    if (stream.readyState !== EventSource.CLOSED) return;
    const page = await fetch("/").catch(() => null);
    if ([401, 403].includes(page?.status)) location.reload();
  };
}

start();
