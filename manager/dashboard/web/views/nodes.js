// The list of nodes, and the page of one.
import { all, find, findingsOf, status } from "/core/cluster.js";
import { bytes, counted, cpu } from "/core/format.js";
import { html } from "/core/preact.js";
import { actionButton, drain, setAvailability } from "/parts/actions.js";
import { Card, Page, facts, notFound } from "/parts/basics.js";
import { Usage } from "/parts/charts.js";
import { eventsTab } from "/parts/events.js";
import { Diagnosis, badge, findingList, marked, tone } from "/parts/health.js";
import { Settings } from "/parts/settings.js";
import { filterField, filtered, table, unlessFiltered } from "/parts/table.js";
import { volumeTable } from "/views/resources.js";
import { taskTable } from "/views/tasks.js";

/** @import { Node } from "/core/cluster.js" */

/** @param {Node} node */
export const role = (node) => (node.leader && !status.outdated ? "Leader" : node.manager ? "Manager" : "Worker");

/** @param {Node} node */
export const state = (node) => (!node.up ? "Down" : ({ pause: "Paused", drain: "Drain" }[node.availability] ?? "Active"));

/** @param {Node} node */
const tasksOn = (node) => all("tasks").filter((task) => task.node === node.id);

/** Shows how much of a node's capacity its containers use. @param {number} used @param {number} total @param {string} text */
function meter(used, total, text) {
  return html`<span class="meter"><span style=${{ width: `${Math.min(100, (100 * used) / (total || 1))}%` }}></span></span>${text}`;
}

export function NodesPage() {
  const nodes = filtered(all("nodes"), (node) => [node.name, node.address, role(node), state(node)]);
  return html`<${Page} title="Nodes" actions=${filterField("Filter nodes")}><div class="card">${table(nodes, [
    { title: "Node", order: (node) => node.name, cell: (node) => marked("nodes", node) },
    { title: "State", order: state, cell: state },
    { title: "Role", order: role, cell: role },
    { title: "Address", cell: (node) => node.address },
    { title: "Tasks", cell: (node) => tasksOn(node).filter((task) => task.runs).length },
    { title: "Container CPU", order: (node) => -node.used[0], cell: ({ up, used, cpus }) =>
      (up ? meter(used[0], cpus * 1e9, `${cpu(used[0])} of ${cpus * 100}%`) : "–") },
    { title: "Container memory", order: (node) => -node.used[1], cell: ({ up, used, memory }) =>
      (up ? meter(used[1], memory, `${bytes(used[1])} of ${bytes(memory)}`) : "–") },
    { title: "Version", order: (node) => node.version, cell: (node) => node.version },
  ], unlessFiltered("No nodes."))}</div><//>`;
}

/** @param {{name: string}} props */
export function NodePage({ name }) {
  const node = find("nodes", name);
  if (!node) return notFound(`The node ${name}`);
  const volumes = all("volumes").filter((volume) => volume.node === node.id);
  const overview = () => html`
    ${findingList(findingsOf(node.id))}
    ${facts([["State", state(node)], ["Role", role(node)], ["Address", node.address],
      ["Capacity", `${counted(node.cpus, "CPU")}, ${bytes(node.memory)}`], ["Version", node.version]])}
    <${Usage} section="nodes" id=${node.id} />
    <${Card} title="Tasks">${taskTable(tasksOn(node), "No tasks on this node.")}<//>
    ${volumes.length > 0 && html`<${Card} title="Volumes">${volumeTable(volumes, "")}<//>`}
    <${Diagnosis} section="nodes" id=${node.id} />`;
  // Each button keeps its place when the availability changes.
  const actions = [
    actionButton("admin", "Activate", () => setAvailability(node, "active"), node.availability !== "active"),
    actionButton("admin", "Pause scheduling", () => setAvailability(node, "pause"), node.availability !== "pause"),
    actionButton("admin", "Drain", () => drain(node), node.availability !== "drain"),
  ];
  const tabs = {
    overview: ["Overview", overview],
    settings: ["Settings", () => html`<${Settings} section="nodes" id=${node.id} />`],
    events: eventsTab(node.id),
  };
  return html`<${Page} title=${node.name} parent=${html`<a href="/nodes">Nodes</a>`} badge=${badge(tone(node.id))} actions=${actions} tabs=${tabs} />`;
}
