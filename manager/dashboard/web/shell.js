// The frame around every view: navigation, search, the cluster's verdict and the login.
import { ApiError, messageOf, request } from "/core/api.js";
import { all, allFindings, changed, onChange, status, user } from "/core/cluster.js";
import { capitalized, counted } from "/core/format.js";
import { html, render, useEffect, useLayoutEffect, useRef } from "/core/preact.js";
import { route, startRouter } from "/core/router.js";
import { notify, overlays } from "/parts/actions.js";
import { notFound, pending, prose } from "/parts/basics.js";
import { AuditPage, EventsPage } from "/parts/events.js";
import { tone, toneOf } from "/parts/health.js";
import { Search } from "/parts/search.js";
import { NodePage, NodesPage } from "/views/nodes.js";
import { OverviewPage } from "/views/overview.js";
import * as resources from "/views/resources.js";
import { RoutesPage } from "/views/routes.js";
import { JobsPage, ServicePage, ServicesPage, isJob } from "/views/services.js";
import { StackPage, StacksPage, memberIds } from "/views/stacks.js";
import { TaskPage, TasksPage } from "/views/tasks.js";
import { TrafficPage } from "/views/traffic.js";

/**
 * @typedef {object} View The pages below one path. src/assets.rs lists the same paths.
 * @property {string} path
 * @property {string} label
 * @property {string} [group] The heading that the view starts in the navigation.
 * @property {Function} list
 * @property {Function} [item]
 * @property {() => string[]} [ids] The objects whose findings mark the view in the navigation.
 */

/** Interval for redrawing relative times. */
const TICK_MS = 5000;
/** Time after which a logout without a response counts as failed. */
const LOGOUT_MS = 10000;

/** @param {{id: string}[]} objects */
const ids = (objects) => objects.map(({ id }) => id);

/** @type {View[]} */
const VIEWS = [
  { path: "", label: "Overview", list: OverviewPage },
  { group: "Applications", path: "stacks", label: "Stacks", list: StacksPage, item: StackPage, ids: () => all("stacks").flatMap(memberIds) },
  { path: "services", label: "Services", list: ServicesPage, item: ServicePage, ids: () => ids(all("services").filter((it) => !isJob(it))) },
  { path: "jobs", label: "Jobs", list: JobsPage, item: ServicePage, ids: () => ids(all("services").filter(isJob)) },
  { path: "tasks", label: "Tasks", list: TasksPage, item: TaskPage },
  { path: "routes", label: "Routes", list: RoutesPage },
  { group: "Cluster", path: "nodes", label: "Nodes", list: NodesPage, item: NodePage, ids: () => ids(all("nodes")) },
  { path: "networks", label: "Networks", list: resources.NetworksPage, item: resources.NetworkPage, ids: () => ids(all("networks")) },
  { path: "volumes", label: "Volumes", list: resources.VolumesPage, item: resources.VolumePage, ids: () => ids(all("volumes")) },
  { path: "secrets", label: "Secrets", list: resources.SecretsPage, item: resources.SecretPage },
  { path: "configs", label: "Configs", list: resources.ConfigsPage, item: resources.ConfigPage },
  { group: "Activity", path: "traffic", label: "Traffic", list: TrafficPage },
  { path: "events", label: "Events", list: EventsPage },
  { path: "audit", label: "Audit log", list: AuditPage },
];

function verdict() {
  const findings = allFindings();
  const shown = toneOf(findings);
  const count = findings.filter((finding) => finding.severity === shown).length;
  const unknown = status.outdated || status.disconnected ? "Unknown" : "Checking …";
  const text = shown === "ok" ? "Healthy" : shown === "idle" ? unknown : counted(count, shown);
  return html`<p class="headline" role="status"><a class="badge ${shown}" href="/">${text}</a></p>`;
}

function toggleTheme() {
  const { dataset } = document.documentElement;
  const dark = dataset.theme ? dataset.theme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  localStorage.theme = dataset.theme = dark ? "light" : "dark";
}

/** Ends the session. After a failure, the page keeps the session's secret, which another attempt needs. */
async function logOut() {
  try {
    await request("logout", { method: "POST", signal: AbortSignal.timeout(LOGOUT_MS) });
  } catch (error) {
    const hasEnded = error instanceof ApiError && error.status === 401;
    if (!hasEnded) {
      notify(`The logout failed, and your session may still be valid (${messageOf(error)}). Try again, or end all sessions with \`swarm dashboard --off\`.`, true);
      return;
    }
  }
  localStorage.removeItem("session");
  location.reload();
}

/** @param {View} view @param {View | undefined} current */
function navigationItem(view, current) {
  const shown = tone(...(view.ids?.() ?? []));
  return html`${view.group && html`<h2>${view.group}</h2>`}
    <a href="/${view.path}" aria-current=${view === current ? "page" : undefined}>${view.label}
      ${(shown === "error" || shown === "warning") && html`<span class="dot ${shown}" role="img" aria-label=${shown}></span>`}</a>`;
}

function staleNotice() {
  const reason = status.disconnected || status.outdated;
  if (!reason) return null;
  return html`<p class="notice warning" role="alert" data-stale>
    <span><b>This view may be stale, and changes are not possible.</b> ${prose(capitalized(reason))}</span></p>`;
}

function App() {
  const { view: path, name } = route();
  const view = VIEWS.find((view) => view.path === path);
  const page = name ? view?.item : view?.list;
  const main = useRef();
  // As after a page load, the keyboard and screen readers continue at the new content.
  const focusMain = () => main.current.focus({ preventScroll: true });
  useLayoutEffect(focusMain, [path, name]);
  useEffect(() => document.querySelector(".menu [aria-current]")?.scrollIntoView({ block: "nearest", inline: "center" }), [path]);
  return html`
    <button class="skip" onClick=${focusMain}>Skip to the content</button>
    <header class="top">
      <a class="brand" href="/">swarm</a>${verdict()}<${Search} />
      <p class="login"><b>${user.name}</b><span class="tag">${user.role === "read" ? "read-only" : user.role}</span></p>
      <button class="quiet" onClick=${toggleTheme} aria-label="Toggle dark mode" title="Toggle dark mode">◐</button>
      <button class="quiet" onClick=${logOut}>Log out</button>
    </header>
    <nav class="menu" aria-label="Sections">${VIEWS.map((item) => navigationItem(item, view))}</nav>
    <main ref=${main} tabindex="-1">
      ${staleNotice()}
      ${!status.loaded ? pending({}) : page ? html`<${page} key="${path}/${name}" name=${name} />` : notFound("This page")}
    </main>
    ${overlays()}`;
}

/** Replaces the loading screen with the application. */
export function start() {
  const root = /** @type {HTMLElement} */ (document.getElementById("app"));
  const draw = () => render(html`<${App} />`, root);
  let frame = 0;
  // Changes within one frame are drawn together, and a hidden page draws nothing.
  onChange(() => {
    frame ||= requestAnimationFrame(() => {
      frame = 0;
      draw();
    });
  });
  root.replaceChildren();
  startRouter(draw);
  draw();
  setInterval(changed, TICK_MS);
}
