// The map of the connections between services, and the attempts that network policies have denied.
import { find } from "/core/cluster.js";
import { rounded } from "/core/format.js";
import { html } from "/core/preact.js";
import { href } from "/core/router.js";
import { Card, Page, empty, link, pending, usePolled } from "/parts/basics.js";
import { tone } from "/parts/health.js";
import { filterField, filtered, table, unlessFiltered } from "/parts/table.js";

/** @typedef {{from: string, to: string, count: number, rate: number}} Call */
/** @typedef {{network: string, from: string, to: string, port: string, count: number}} Denial */
/** @typedef {{from: string, to: string, label: string, width: number, denied: boolean}} Edge Its ends are names. */
/** @typedef {{x: number, y: number}} Point */

const BOX = { width: 148, height: 36 };
const CELL = { width: 168, height: 124 };
const NAME_MAX = 16;
/** Maximum number of arrows. The tables list all traffic. */
const EDGES_MAX = 80;

/**
 * Assigns each name a row below its callers. A depth-first search ignores the edges that would close a cycle.
 * @param {Edge[]} edges
 */
function rows(edges) {
  /** @type {Map<string, number>} */
  const depths = new Map();
  /** @type {(name: string) => number} */
  const depth = (name) => {
    if (!depths.has(name)) {
      depths.set(name, -1);
      depths.set(name, Math.max(-1, ...edges.filter((edge) => edge.to === name).map((edge) => depth(edge.from))) + 1);
    }
    return depths.get(name) ?? 0;
  };
  /** @type {string[][]} */
  const found = [];
  for (const name of [...new Set(edges.flatMap((edge) => [edge.from, edge.to]))].sort()) (found[depth(name)] ??= []).push(name);
  return found;
}

/** Draws an edge. One that skips rows or leads back swings out, to pass the boxes in between. @param {Edge} edge @param {Point} from @param {Point} to */
function arrow(edge, from, to) {
  const direction = Math.sign(to.y - from.y);
  const isDirect = to.y - from.y === CELL.height;
  const outwards = from.x + to.x < 0 ? -1 : 1;
  const swing = outwards * (isDirect ? (edge.denied ? 70 : 0) : CELL.width * (edge.denied ? 0.8 : 0.65) * direction);
  const offset = Math.sign(swing) * 30;
  const [x1, y1] = [from.x + offset, from.y + (direction * BOX.height) / 2];
  const [x2, y2] = [to.x + offset, to.y - direction * (BOX.height / 2 + 8)];
  const middle = (y1 + y2) / 2;
  const kind = edge.denied ? "denied" : "allowed";
  return html`<g class=${kind}>
    <path d="M${x1} ${y1}C${x1 + swing} ${middle} ${x2 + swing} ${middle} ${x2} ${y2}" stroke-width=${edge.width} marker-end="url(#${kind})" />
    <text x=${(x1 + x2) / 2 + swing * 0.75} y=${middle + (edge.denied && !isDirect ? 18 : 0)}>${edge.label}</text>
  </g>`;
}

/** @param {string} name @param {Point} point */
function box(name, { x, y }) {
  const service = find("services", name);
  const left = x - BOX.width / 2;
  return html`<a key=${name} class="box" href=${service && href("services", service)}><title>${name}</title>
    <rect x=${left} y=${y - BOX.height / 2} width=${BOX.width} height=${BOX.height} rx="8" />
    <circle class=${service ? tone(service.id) : "idle"} cx=${left + 14} cy=${y} r="4" />
    <text x=${left + 25} y=${y}>${name.length > NAME_MAX ? `…${name.slice(1 - NAME_MAX)}` : name}</text>
  </a>`;
}

/** @param {Edge[]} edges */
function map(edges) {
  const layout = rows(edges);
  const points = new Map(layout.flatMap((names, row) =>
    names.map((name, column) => [name, { x: (column - (names.length - 1) / 2) * CELL.width, y: row * CELL.height }])));
  const at = (/** @type {string} */ name) => points.get(name) ?? { x: 0, y: 0 };
  const width = (Math.max(...layout.map((names) => names.length)) + 0.8) * CELL.width;
  const height = (layout.length - 1) * CELL.height + 2 * BOX.height;
  return html`<div class="body scroll"><svg class="map" role="group" aria-label="Traffic map" width=${width} style=${{ minWidth: `${width * 0.7}px` }}
    viewBox="${-width / 2} ${-BOX.height} ${width} ${height}">
    <defs>${["allowed", "denied"].map((kind) => html`<marker id=${kind} class=${kind} viewBox="0 0 8 8" refX="2" refY="4"
      markerWidth="10" markerHeight="10" markerUnits="userSpaceOnUse" orient="auto"><polygon points="0,0 8,4 0,8" /></marker>`)}</defs>
    ${edges.map((edge) => arrow(edge, at(edge.from), at(edge.to)))}
    ${[...points].map(([name, point]) => box(name, point))}
  </svg></div>`;
}

/** @param {Call[]} calls @param {Denial[]} denials @returns {Edge[]} */
function edgesOf(calls, denials) {
  /** @type {Map<string, Denial>} */
  const pairs = new Map();
  for (const denial of denials) {
    const key = `${denial.from} ${denial.to}`;
    pairs.set(key, { ...denial, count: denial.count + (pairs.get(key)?.count ?? 0) });
  }
  const denied = [...pairs.values()].map(({ from, to, count }) => ({ from, to, label: `${count} denied`, width: 1.5, denied: true }));
  const allowed = calls.map(({ from, to, count, rate }) =>
    ({ from, to, label: rate > 0 ? `${rounded(rate)}/s` : `${count} open`, width: 1.5 + Math.min(3, Math.log10(1 + rate)), denied: false }));
  return [...denied.slice(0, EDGES_MAX / 2), ...allowed].filter((edge) => edge.from !== edge.to).slice(0, EDGES_MAX);
}

/** @param {{calls: Call[], denials: Denial[], missing: string[]}} traffic */
function content(traffic) {
  const name = (/** @type {string} */ id) => find("services", id)?.name ?? id;
  const named = traffic.calls.map((call) => ({ ...call, id: call.from + call.to, from: name(call.from), to: name(call.to) }));
  const calls = filtered(named, (call) => [call.from, call.to]).sort((a, b) => b.rate - a.rate);
  const denials = filtered(traffic.denials, Object.values).map((denial, at) => ({ ...denial, id: String(at) }));
  const edges = edgesOf(calls, denials);
  const none = unlessFiltered("No recent connections between services.");
  /** @type {import("/parts/table.js").Column<{from: string, to: string}>[]} */
  const ends = [
    { title: "From", order: (row) => row.from, cell: (row) => link("services", row.from, row.from) },
    { title: "To", order: (row) => row.to, cell: (row) => link("services", row.to, row.to) },
  ];
  return html`
    ${traffic.missing.length > 0 && html`<p class="notice warning">No data from ${traffic.missing.join(", ")}.</p>`}
    <${Card} title="Map" aside=${html`<span class="soft">New connections per second</span>`}>${edges.length ? map(edges) : empty(none)}<//>
    ${denials.length > 0 && html`<${Card} title="Denied by a network policy">${table(denials, [
      ...ends,
      { title: "Port", cell: (denial) => denial.port },
      { title: "Network", cell: (denial) => link("networks", denial.network, denial.network) },
      { title: "Attempts", order: (denial) => -denial.count, cell: (denial) => denial.count },
    ], "")}<//>`}
    ${calls.length > 0 && html`<${Card} title="Connections">${table(calls, [
      ...ends,
      { title: "New per second", order: (call) => -call.rate, cell: (call) => rounded(call.rate) },
      { title: "Open", order: (call) => -call.count, cell: (call) => call.count },
    ], "")}<//>`}`;
}

export function TrafficPage() {
  const polled = usePolled("traffic", 5);
  return html`<${Page} title="Traffic" actions=${filterField("Filter services")}>${polled.data ? content(polled.data) : pending(polled)}<//>`;
}
