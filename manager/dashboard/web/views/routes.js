// The HTTPS routes, with their certificates and the last minute's requests on all nodes.
import { capitalized, rounded } from "/core/format.js";
import { html } from "/core/preact.js";
import { Card, Page, empty, link, pending, time, usePolled } from "/parts/basics.js";
import { badge } from "/parts/health.js";
import { filterField, filtered, table, unlessFiltered } from "/parts/table.js";

/**
 * @typedef {{id: string, service: string, port: number, redirect: string, state: string, certificate: string, expires: number | null,
 *   rate: number, requests: number, errors: number, median: number, p95: number}} Route
 * @typedef {import("/parts/basics.js").Polled<{routes: Route[], missing: string[]}>} PolledRoutes
 */

const POLL_SECONDS = 5;

/** @param {number} micros */
const latency = (micros) => (micros ? `${rounded(micros / 1000)} ms` : "–");

/** @param {Route} route */
function certificate({ certificate, expires }) {
  if (certificate === "valid") return html`Expires ${time(expires)}`;
  return certificate === "external" ? "At the trusted proxy" : badge("error", capitalized(certificate));
}

/** @param {PolledRoutes} polled @param {(routes: Route[]) => Route[]} select @param {string} none */
function routeTable(polled, select, none) {
  if (!polled.data) return pending(polled);
  const { routes, missing } = polled.data;
  return html`${table(select(routes), [
    { title: "Route", wide: true, cell: (route) => route.id, order: (route) => route.id },
    { title: "State", cell: ({ state }) => (state === "ok" ? badge("ok") : badge("error", capitalized(state))), order: (route) => route.state },
    { title: "Target", cell: (route) => (route.redirect ? `Redirect to ${route.redirect}` : html`${link("services", route.service)}:${route.port}`) },
    { title: "Certificate", cell: certificate, order: (route) => route.expires ?? 0 },
    { title: "Requests/s", cell: (route) => rounded(route.rate), order: (route) => route.rate },
    { title: "Errors (5xx)", cell: ({ errors, requests }) => (errors ? `${errors} (${rounded((100 * errors) / requests)}%)` : "0"), order: (route) => route.errors },
    { title: "Median", cell: (route) => latency(route.median), order: (route) => route.median },
    { title: "95th percentile", cell: (route) => latency(route.p95), order: (route) => route.p95 },
  ], none)}
  ${polled.error && empty(polled.error)}
  ${missing.length > 0 && empty(`The requests to these nodes are not counted: ${missing.join(", ")}.`)}`;
}

export function RoutesPage() {
  const none = unlessFiltered("No routes. Add one with `swarm service update --route-add HOST:PORT SERVICE`.");
  const select = (/** @type {Route[]} */ routes) => filtered(routes, (route) => [route.id]);
  return html`<${Page} title="Routes" actions=${filterField("Filter routes")}>
    <${Card} title="Last minute">${routeTable(usePolled("routes", POLL_SECONDS), select, none)}<//><//>`;
}

/** @param {{id: string}} props */
export function ServiceRoutes({ id }) {
  const select = (/** @type {Route[]} */ routes) => routes.filter((route) => route.service === id);
  return html`<${Card} title="Routes">${routeTable(usePolled("routes", POLL_SECONDS), select, "No routes.")}<//>`;
}
