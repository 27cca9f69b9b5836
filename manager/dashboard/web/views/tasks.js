// Lists of tasks, and the page of one task.
import { url } from "/core/api.js";
import { all, cluster, find, findingsOf, may } from "/core/cluster.js";
import { capitalized } from "/core/format.js";
import { html } from "/core/preact.js";
import { Page, facts, link, notFound, pending, prose, time, usePolled } from "/parts/basics.js";
import { Usage } from "/parts/charts.js";
import { eventsTab } from "/parts/events.js";
import { Diagnosis, badge, findingList, marked, taskTone } from "/parts/health.js";
import { Logs } from "/parts/logs.js";
import { Settings } from "/parts/settings.js";
import { filterField, filtered, table, unlessFiltered } from "/parts/table.js";
import { Terminal } from "/parts/terminal.js";

/** @import { Task } from "/core/cluster.js" */

/** @param {Task} task */
const nodeName = (task) => cluster.nodes.get(task.node)?.name ?? "";

/** A task in the state "ready" waits to be started, for example during a restart delay. @param {Task} task */
const stateOf = (task) => (task.state === "ready" ? "Waiting" : capitalized(task.state));

/** @param {Task[]} tasks @param {string} none */
export const taskTable = (tasks, none) => table(tasks, [
  { title: "Task", order: (task) => task.name, cell: (task) => marked("tasks", task, taskTone(task)) },
  { title: "Node", order: nodeName, cell: (task) => link("nodes", task.node) },
  { title: "State", order: stateOf, wide: true, cell: (task) => html`
    ${stateOf(task)}${task.text && html` <span class="soft">· ${prose(task.text)}</span>`}` },
  { title: "Since", order: (task) => -task.since, cell: (task) => time(task.since) },
  { title: "Links", cell: (task) => task.node && html`<span class="links"><a href=${url`/tasks/${task.id}/logs`}>Logs</a>
    ${task.runs && may("admin") && html`<a href=${url`/tasks/${task.id}/terminal`}>Terminal</a>`}</span>` },
], none);

export function TasksPage() {
  const tasks = filtered(all("tasks"), (task) => [task.name, stateOf(task), nodeName(task)]);
  return html`<${Page} title="Tasks" actions=${filterField("Filter tasks")}><div class="card">${taskTable(tasks, unlessFiltered("No tasks."))}</div><//>`;
}

/** @param {{name: string}} props */
export function TaskPage({ name }) {
  const current = find("tasks", name);
  // The live view lacks a replica's earlier tasks.
  const polled = usePolled(url`details/tasks/${current?.id ?? name}`, 5, Boolean(current));
  /** @type {Task | undefined} */
  const task = current ?? polled.data?.task;
  if (!task) return polled.error ? notFound(`The task ${name}`) : pending(polled);
  const overview = () => html`
    ${findingList(findingsOf(task.id))}
    ${facts([["Service", link("services", task.service)], ["Node", link("nodes", task.node)], ["State", stateOf(task)], ["Since", time(task.since)]])}
    <${Usage} section="tasks" id=${task.id} />
    <${Diagnosis} section="tasks" id=${task.id} />`;
  const tabs = {
    overview: ["Overview", overview],
    logs: ["Logs", () => html`<${Logs} service=${task.service} task=${task.id} name=${task.name} />`],
    ...(may("admin") && { terminal: ["Terminal", () => html`<${Terminal} task=${task.id} />`] }),
    settings: ["Settings", () => html`<${Settings} section="tasks" id=${task.id} />`],
    events: eventsTab(task.id),
  };
  return html`<${Page} title=${task.name} parent=${link("services", task.service, "Task")} tabs=${tabs}
    badge=${badge(taskTone(task), stateOf(task))} />`;
}
