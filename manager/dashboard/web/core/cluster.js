// The browser's copy of the cluster, kept up to date by one event stream. The types mirror src/model.rs.
import { ApiError, get, messageOf, session } from "/core/api.js";

/**
 * @typedef {{id: string, name: string, stack?: string | null}} Named
 * @typedef {[nanoCpus: number, memory: number]} Used
 * @typedef {Named & {up: boolean, availability: string, manager: boolean, leader: boolean, address: string, version: string,
 *   cpus: number, memory: number, used: Used}} Node
 * @typedef {{number: number, state: string, started: number, ended: number, scheduled: boolean}} Run
 * @typedef {Named & {image: string, revision: number, fingerprint: string, range: string | null, mode: string, wanted: number, running: number,
 *   trouble: string | null, waits: boolean, updating: boolean, ports: string[], ingress: boolean, routed: boolean, urls: string[], networks: string[], secrets: string[],
 *   configs: string[], schedule: string | null, nextRun: number | null, runs: Run[], used: Used}} Service
 * @typedef {Named & {service: string, node: string, state: string, text: string, since: number, runs?: boolean,
 *   waits?: boolean, run?: number}} Task
 * @typedef {Named & {driver: string, subnets: string[], features: string[]}} Network
 * @typedef {Named & {node: string, hostname: string, scope: string, state: string, size: number | null, services: string[],
 *   standby: {node: string, hostname: string, time: number} | null}} Volume
 * @typedef {Named & {volume: string, node: string, hostname: string, state: string, size: number | null, time: number}} Copy
 * @typedef {Named & {created: number, updated: number}} File
 * @typedef {{id: string, code: string, severity: "note" | "warning" | "error", subject: string, text: string, advice: string,
 *   details: string[], affected: (Named & {kind: string})[]}} Finding
 * @typedef {{nodes: Node, services: Service, tasks: Task, networks: Network, volumes: Volume, secrets: File, configs: File,
 *   stacks: Named}} Objects
 * @typedef {keyof Objects} Section
 */

/** @type {Section[]} */
export const SECTIONS = ["stacks", "services", "nodes", "networks", "volumes", "secrets", "configs", "tasks"];
const RETRY_MS = 2000;
/** Silence after which the manager counts as lost. It sends a message at least every three seconds. */
const SILENCE_MS = 10000;

/** The objects of each section by ID. Stacks are derived from the other objects, and their name is their ID. */
export const cluster = /** @type {{[S in Section]: Map<string, Objects[S]>}} */ (
  Object.fromEntries(SECTIONS.map((section) => [section, new Map()]))
);

export const status = {
  loaded: false,
  /** Whether the status report has arrived. Until then, nothing is shown as healthy. */
  checked: false,
  /** Why the manager's replica may be stale; empty if it is not. */
  outdated: "",
  /** Why the event stream is interrupted; empty if it is not. */
  disconnected: "",
};

export const user = { name: "", role: "read" };

/**
 * Returns whether the login has a role's rights. This only hides controls: the server enforces roles.
 * @param {"deploy" | "admin"} role
 */
export const may = (role) => user.role === "admin" || user.role === role;

/** @type {Map<string, Copy>} */
const copies = new Map();
/** @type {Map<string, Finding>} */
const findings = new Map();
/** @type {Map<string, Finding[]>} */
const findingsByObject = new Map();
/** @type {Map<Section, {sorted: Named[], byName: Map<string, Named | null>}>} */
const indexes = new Map();
/** Orders names, with "web.2" before "web.10". */
export const collator = new Intl.Collator(undefined, { numeric: true });
let listener = () => {};

/** Registers the function that redraws the page. @param {() => void} redraw */
export function onChange(redraw) {
  listener = redraw;
}

/** Redraws the page after a change of state outside any component. */
export const changed = () => listener();

/** Sorts a section and indexes it by name, once per change. An ambiguous name maps to null. @param {Section} section */
function index(section) {
  let found = indexes.get(section);
  if (!found) {
    found = { sorted: [...cluster[section].values()].sort((a, b) => collator.compare(a.name, b.name)), byName: new Map() };
    for (const object of found.sorted) found.byName.set(object.name, found.byName.has(object.name) ? null : object);
    indexes.set(section, found);
  }
  return found;
}

/** Returns a section's objects, sorted by name. @template {Section} S @param {S} section */
export const all = (section) => /** @type {Objects[S][]} */ (index(section).sorted);

/** Finds an object by ID or unique name. @template {Section} S @param {S} section @param {string} reference */
export function find(section, reference) {
  return /** @type {Objects[S] | undefined} */ (cluster[section].get(reference) ?? index(section).byName.get(reference) ?? undefined);
}

/** Returns the section for a kind of object in the API, such as "service". @param {string} kind */
export const sectionOf = (kind) => SECTIONS.find((section) => section === `${kind}s`);

/** Returns the superseded copies of volumes, and the standbys that no volume lists, sorted by name. */
export const allCopies = () => [...copies.values()].sort((a, b) => collator.compare(a.name, b.name));

/** Returns all findings, most severe first. */
export const allFindings = () => [...findings.values()].sort((a, b) => collator.compare(a.id, b.id));

/** Returns the findings that affect any of these objects, most severe first. @param {string[]} ids */
export function findingsOf(...ids) {
  if (!ids.some((id) => findingsByObject.has(id))) return [];
  const found = new Set(ids.flatMap((id) => findingsByObject.get(id) ?? []));
  return [...found].sort((a, b) => collator.compare(a.id, b.id));
}

/** @param {Map<string, object>} objects @param {Record<string, object | null> | undefined} changes @param {boolean} whole */
function merge(objects, changes, whole) {
  if (whole) objects.clear();
  for (const [id, value] of Object.entries(changes ?? {})) {
    if (value === null) objects.delete(id);
    else objects.set(id, { id, ...value });
  }
}

/** Applies one message of the event stream. @param {any} message */
function apply(message) {
  for (const section of SECTIONS.filter((section) => message.whole || message[section])) {
    merge(cluster[section], message[section], message.whole);
    indexes.delete(section);
  }
  cluster.stacks.clear();
  indexes.delete("stacks");
  for (const { stack } of [cluster.services, cluster.networks, cluster.secrets, cluster.configs].flatMap((map) => [...map.values()])) {
    if (stack) cluster.stacks.set(stack, { id: stack, name: stack });
  }
  merge(copies, message.copies, message.whole);
  merge(findings, message.findings, message.whole);
  findingsByObject.clear();
  for (const finding of findings.values()) {
    for (const { id } of finding.affected) findingsByObject.set(id, [...(findingsByObject.get(id) ?? []), finding]);
  }
  Object.assign(status, message.about?.[""], { loaded: true, disconnected: "" });
}

/** Follows the event stream, and reconnects until the session ends. */
export function follow() {
  const events = new EventSource(`/api/live?session=${session}`);
  const reconnect = async () => {
    clearTimeout(watchdog);
    events.close();
    status.disconnected = "Cannot connect to the manager. Retrying …";
    changed();
    // An EventSource does not reveal why it failed, but another request does.
    const error = await get("calls", AbortSignal.timeout(RETRY_MS)).then(() => null, (error) => error);
    if (error instanceof ApiError) status.disconnected = messageOf(error);
    if (error?.status !== 401) setTimeout(follow, RETRY_MS);
    changed();
  };
  // A manager that loses power or its network closes no connection.
  let watchdog = setTimeout(reconnect, SILENCE_MS);
  events.onerror = reconnect;
  events.onmessage = ({ data }) => {
    clearTimeout(watchdog);
    watchdog = setTimeout(reconnect, SILENCE_MS);
    if (data === "{}") return;
    apply(JSON.parse(data));
    changed();
  };
}
