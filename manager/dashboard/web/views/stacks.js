// The list of stacks, and the page of one.
import { url } from "/core/api.js";
import { all, find, findingsOf, status } from "/core/cluster.js";
import { bytes, capitalized, cpu, duration } from "/core/format.js";
import { html } from "/core/preact.js";
import { actionButton, undo } from "/parts/actions.js";
import { Card, Page, empty, joined, link, notFound, pending, time, usePolled } from "/parts/basics.js";
import { eventsTab } from "/parts/events.js";
import { badge, findingList, marked, tone } from "/parts/health.js";
import { filterField, filtered, table, unlessFiltered } from "/parts/table.js";
import { fileTable, networkTable, volumeTable } from "/views/resources.js";
import { isJob, jobTable, serviceTable } from "/views/services.js";

/** @import { Named, Section, Service } from "/core/cluster.js" */
/** @typedef {{number: number, at: number, undoes: number, objects: string[], author: string, images: string[], duration: number | null, outcome: string, message: string}} Deployment */

/** @template {Section} S @param {Named} stack @param {S} section */
const members = (stack, section) => all(section).filter((object) => object.stack === stack.name);

/** Returns the IDs of the objects whose findings count as the stack's. @param {Named} stack */
export const memberIds = (stack) => [...members(stack, "services"), ...members(stack, "networks"), ...members(stack, "volumes")].map(({ id }) => id);

/** Adds up a figure over a stack's services, without its jobs. @param {Named} stack @param {(service: Service) => number} figure */
const sum = (stack, figure) => members(stack, "services").reduce((total, service) => total + (isJob(service) ? 0 : figure(service)), 0);

export function StacksPage() {
  const stacks = filtered(all("stacks"), (stack) => [stack.name]);
  return html`<${Page} title="Stacks" actions=${filterField("Filter stacks")}><div class="card">${table(stacks, [
    { title: "Stack", order: (stack) => stack.name, cell: (stack) => marked("stacks", stack, tone(...memberIds(stack))) },
    { title: "Running", cell: (stack) => `${sum(stack, (service) => service.running)} / ${sum(stack, (service) => service.wanted)}` },
    { title: "Services", wide: true, cell: (stack) => joined(members(stack, "services").map(({ id }) => link("services", id))) },
    { title: "CPU", cell: (stack) => cpu(sum(stack, (service) => service.used[0])) },
    { title: "Memory", cell: (stack) => bytes(sum(stack, (service) => service.used[1])) },
  ], unlessFiltered("No stacks. Deploy one with `swarm deploy`."))}</div><//>`;
}

/** @param {{stack: Named}} props */
function Deployments({ stack }) {
  /** @type {import("/parts/basics.js").Polled<{deployments: Deployment[]}>} */
  const polled = usePolled(url`details/stacks/${stack.name}`, 5);
  if (!polled.data) return status.outdated ? empty("The deployments cannot be read without a quorum.") : pending(polled);
  return html`<div class="card">${table(polled.data.deployments.map((row) => ({ id: String(row.number), ...row })), [
    { title: "Deployment", cell: (row) => html`#${row.number}${row.undoes > 0 && html` <span class="soft">undoes #${row.undoes}</span>`}` },
    { title: "Time", cell: (row) => time(row.at) },
    { title: "Author", cell: (row) => row.author },
    { title: "Outcome", wide: true, cell: (row) => html`${capitalized(row.outcome)} <span class="soft">${row.message}</span>` },
    { title: "Duration", cell: (row) => (row.duration === null ? "" : duration(row.duration)) },
    { title: "Images", wide: true, cell: (row) => joined(row.images.map((image) => html`<span title=${image}>${image.split("@")[0]}</span>`)) },
    { title: "Changed", wide: true, cell: (row) => row.objects.join(", ") },
  ], "No recorded deployments.")}</div>`;
}

/** Returns the name by which the browser reaches a node. A loopback address may be a tunnel for the dashboard's port only. */
function anyNode() {
  const address = all("nodes").find((node) => node.up)?.address;
  if (!address || !/^(localhost|127\.[0-9.]+|\[::1\])$/.test(location.hostname)) return location.hostname;
  return address.includes(":") ? `[${address}]` : address;
}

/** Links to a web address. A wildcard is no address. @param {string} pattern */
function urlLink(pattern) {
  const address = pattern.replace("://{node}:", `://${anyNode()}:`);
  if (!/^https?:/.test(address) || address.includes("*")) return address;
  return html`<a href=${address} target="_blank" rel="noopener noreferrer">${address}</a>`;
}

/** @param {string[]} urls */
const urlList = (urls) => html`<div class="body">${joined(urls.map(urlLink))}</div>`;

/** @param {Named} stack */
function overview(stack) {
  /** @type {<T>(title: string, rows: T[], list: (rows: T[], none: string) => unknown) => unknown} */
  const card = (title, rows, list) => rows.length > 0 && html`<${Card} key=${title} title=${title}>${list(rows, "")}<//>`;
  const services = members(stack, "services");
  return [
    findingList(findingsOf(...memberIds(stack))),
    card("URLs", services.flatMap((service) => service.urls), urlList),
    card("Services", services.filter((service) => !isJob(service)), serviceTable),
    card("Jobs", services.filter(isJob), jobTable),
    card("Networks", members(stack, "networks"), networkTable),
    card("Volumes", members(stack, "volumes"), volumeTable),
    card("Secrets", members(stack, "secrets"), (rows) => fileTable("secrets", rows, "")),
    card("Configs", members(stack, "configs"), (rows) => fileTable("configs", rows, "")),
  ];
}

/** @param {{name: string}} props */
export function StackPage({ name }) {
  const stack = find("stacks", name);
  if (!stack) return notFound(`The stack ${name}`);
  const ids = memberIds(stack);
  const tabs = {
    overview: ["Overview", () => overview(stack)],
    deployments: ["Deployments", () => html`<${Deployments} stack=${stack} />`],
    ...(ids.length > 0 && { events: eventsTab(...ids) }),
  };
  return html`<${Page} title=${stack.name} parent=${html`<a href="/stacks">Stacks</a>`} badge=${badge(tone(...ids))} tabs=${tabs}
    actions=${actionButton("deploy", "Undo last deployment", () => undo(stack.name))} />`;
}
