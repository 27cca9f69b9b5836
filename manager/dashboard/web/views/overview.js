// The first page: problems, then every task on its node.
import { all, allFindings } from "/core/cluster.js";
import { counted } from "/core/format.js";
import { cached, html } from "/core/preact.js";
import { Card, Page } from "/parts/basics.js";
import { Events } from "/parts/events.js";
import { findingList, marked, taskTone } from "/parts/health.js";
import { role, state } from "/views/nodes.js";
import { isJob, jobTable, serviceTable } from "/views/services.js";

/** @import { Task } from "/core/cluster.js" */

/** A node with more tasks shows them as squares, without names. */
const NAMED_MAX = 16;
/** Number of rows in each of the page's tables. */
const ROWS = 10;

/** The squares are skipped by the Tab key, because the node's page lists the same tasks. @param {Task} task @param {boolean} small */
function tile(task, small) {
  const tone = taskTone(task);
  return cached(task, `${tone} ${small}`, () => html`
    <a key=${task.id} class="tile ${tone}" href="/tasks/${task.id}" tabindex=${small ? -1 : undefined}
      title="${task.name}: ${task.text || task.state}">${small ? null : task.name}</a>`);
}

/** @param {Task[]} tasks */
function tiles(tasks) {
  const small = tasks.length > NAMED_MAX;
  return html`<div class="tiles ${small ? "small" : ""}">${tasks.map((task) => tile(task, small))}</div>`;
}

function placement() {
  /** @type {Map<string, Task[]>} */
  const byNode = new Map();
  for (const task of all("tasks").filter((task) => task.state !== "complete")) {
    if (!byNode.get(task.node)?.push(task)) byNode.set(task.node, [task]);
  }
  const unassigned = byNode.get("");
  return html`<div class="body nodes">
    ${all("nodes").map((node) => html`<div key=${node.id} class="node ${node.up ? "" : "down"}">
      <div class="row"><h3 class="grow">${marked("nodes", node)}</h3>
        <span class="soft">${role(node)}${state(node) !== "Active" && ` · ${state(node)}`}</span></div>
      ${tiles(byNode.get(node.id) ?? [])}
    </div>`)}
    ${unassigned && html`<div class="node down"><h3>Unassigned</h3>${tiles(unassigned)}</div>`}
  </div>`;
}

/** @param {string} path @param {string} label @param {number} value @param {number} [total] */
const figure = (path, label, value, total) => html`<a class="card figure" href=${path}>
  <span class="soft">${label}</span><span><b>${value}</b>${total !== undefined && html`<span class="soft"> / ${total}</span>`}</span></a>`;

/** @param {string} path @param {string} label */
const more = (path, label) => html`<a href=${path}>${label}</a>`;

export function OverviewPage() {
  const nodes = all("nodes");
  const troubledFirst = all("services").toSorted((a, b) => Number(!a.trouble) - Number(!b.trouble));
  const [services, jobs] = [troubledFirst.filter((service) => !isJob(service)), troubledFirst.filter(isJob)];
  const sum = (/** @type {"running" | "wanted"} */ key) => services.reduce((total, service) => total + service[key], 0);
  return html`<${Page} title="Overview">
    <div class="figures">
      ${figure("/nodes", "Nodes up", nodes.filter((node) => node.up).length, nodes.length)}
      ${figure("/tasks", "Replicas running", sum("running"), sum("wanted"))}
      ${figure("/services", "Services", services.length)}
      ${figure("/jobs", "Jobs", jobs.length)}
    </div>
    ${findingList(allFindings())}
    <${Card} title="Nodes and tasks">${placement()}<//>
    <${Card} title="Services" aside=${services.length > ROWS && more("/services", `All ${counted(services.length, "service")}`)}>
      ${serviceTable(services.slice(0, ROWS), "No services. Create one with `swarm service create --name web nginx`.")}<//>
    ${jobs.length > 0 && html`<${Card} title="Jobs" aside=${jobs.length > ROWS && more("/jobs", "All jobs")}>${jobTable(jobs.slice(0, ROWS), "")}<//>`}
    <${Card} title="Recent events" aside=${more("/events", "All events")}><${Events} routine=${false} limit=${ROWS} /><//>
  <//>`;
}
