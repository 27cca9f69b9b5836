// Lists of services and jobs, and the page of one.
import { url } from "/core/api.js";
import { all, cluster, find, findingsOf } from "/core/cluster.js";
import { bytes, capitalized, cpu, date, duration, relative } from "/core/format.js";
import { html } from "/core/preact.js";
import { href, parameter, setParameter } from "/core/router.js";
import { actionButton, remove, restart, rollBack, scale, update } from "/parts/actions.js";
import { Card, Page, facts, joined, link, notFound, pending, prose, tags, time, usePolled } from "/parts/basics.js";
import { Usage } from "/parts/charts.js";
import { eventsTab } from "/parts/events.js";
import { Diagnosis, badge, findingList, marked, tone } from "/parts/health.js";
import { Logs } from "/parts/logs.js";
import { differences, settingCards } from "/parts/settings.js";
import { filterField, filtered, table, unlessFiltered } from "/parts/table.js";
import { ServiceRoutes } from "/views/routes.js";
import { taskTable } from "/views/tasks.js";

/** @import { Run, Service, Task } from "/core/cluster.js" */
/** @import { FieldEvent } from "/core/preact.js" */
/** @import { Revision } from "/parts/settings.js" */
/** @typedef {{revisions: Revision[], attempts: Task[]}} Details Both are ordered newest first. */

/** @param {Service} service */
export const isJob = (service) => service.mode === "job";

/** Shows a service with its worst problem, and where that lies if it is elsewhere. @param {Service} service */
function nameCell(service) {
  const problem = findingsOf(service.id).find((finding) => finding.severity !== "note");
  const place = problem?.subject === `service ${service.name}` ? "" : `${problem?.subject}: `;
  return html`${marked("services", service)}${problem && html`<p class="trouble">${prose(place + problem.text)}</p>`}`;
}

/** @param {Service} service */
function replicas({ running, wanted, mode, range, updating, waits }) {
  const labels = [mode === "global" && "global", range && `autoscaling ${range}`, updating ? "updating" : waits && "starting"];
  return html`<span class="count">${running} / ${wanted}</span>${tags(labels.flatMap((label) => label || []))}`;
}

/** @param {Run | undefined} run */
function runBadge(run) {
  if (!run) return "None";
  return badge(run.state === "failed" ? "error" : run.state === "complete" ? "ok" : "idle", capitalized(run.state));
}

/** @param {Service[]} services @param {string} none */
export const serviceTable = (services, none) => table(services, [
  { title: "Service", order: (service) => service.name, cell: nameCell },
  { title: "Running", order: (service) => service.running, cell: replicas },
  { title: "Image", order: (service) => service.image, wide: true, cell: (service) => html`<span class="soft">${service.image}</span>` },
  { title: "Ports", cell: (service) => tags(service.ports) },
  { title: "CPU", order: (service) => -service.used[0], cell: ({ used }) => (used[1] ? cpu(used[0]) : "–") },
  { title: "Memory", order: (service) => -service.used[1], cell: ({ used }) => (used[1] ? bytes(used[1]) : "–") },
], none);

/** @param {Service[]} jobs @param {string} none */
export const jobTable = (jobs, none) => table(jobs, [
  { title: "Job", order: (job) => job.name, cell: nameCell },
  { title: "Last run", cell: ({ runs }) => html`${runBadge(runs.at(-1))} ${runs.length > 0 && time(runs[runs.length - 1].started)}` },
  { title: "Schedule", cell: (job) => (job.schedule ? html`<code>${job.schedule}</code>` : "On demand") },
  { title: "Next run", order: (job) => job.nextRun ?? Infinity, cell: (job) => time(job.nextRun) },
  { title: "Image", wide: true, cell: (job) => html`<span class="soft">${job.image}</span>` },
], none);

const matching = () => filtered(all("services"), (service) => [service.name, service.image]);

export function ServicesPage() {
  const none = unlessFiltered("No services. Create one with `swarm service create --name web nginx`.");
  return html`<${Page} title="Services" actions=${filterField("Filter services")}>
    <div class="card">${serviceTable(matching().filter((service) => !isJob(service)), none)}</div><//>`;
}

export function JobsPage() {
  const none = unlessFiltered("No jobs. Create one with `swarm service create --mode replicated-job`.");
  return html`<${Page} title="Jobs" actions=${filterField("Filter jobs")}><div class="card">${jobTable(matching().filter(isJob), none)}</div><//>`;
}

/** @param {Service} job @param {Task[]} attempts */
function runTable(job, attempts) {
  const logs = (/** @type {Run} */ run) => attempts.filter((task) => task.run === run.number).slice(0, 5)
    .map((task) => html`<a href=${url`/tasks/${task.id}/logs`}>${task.name}</a>`);
  // A skipped run has no number.
  return table(job.runs.map((run, at) => ({ id: run.number ? String(run.number) : `skipped-${at}`, ...run })).reverse(), [
    { title: "Run", cell: (run) => (run.number ? `#${run.number}` : "–") },
    { title: "Result", cell: runBadge },
    { title: "Started", cell: (run) => html`${time(run.started)} <span class="soft">${run.scheduled ? "on schedule" : "on demand"}</span>` },
    { title: "Duration", cell: (run) => (run.started ? duration((run.ended || Date.now() / 1000) - run.started) : "–") },
    { title: "Logs", wide: true, cell: (run) => joined(logs(run)) },
  ], "The job has not run yet.");
}

/** @param {Service} service @param {Task[]} tasks @param {Task[]} attempts */
function overview(service, tasks, attempts) {
  const job = isJob(service);
  const volumes = all("volumes").filter((volume) => volume.services.includes(service.id));
  const links = (/** @type {"networks" | "secrets" | "configs"} */ section) =>
    service[section].length > 0 && joined(service[section].map((id) => link(section, id, id)));
  return html`
    ${findingList(findingsOf(service.id))}
    ${facts([
      job ? ["Last run", runBadge(service.runs.at(-1))] : ["Running", replicas(service)],
      ["Schedule", service.schedule && html`<code>${service.schedule}</code>`],
      ["Next run", service.nextRun && time(service.nextRun)],
      ["Image", service.image],
      ["Version", html`<a href="${href("services", service)}/versions">${service.revision}</a>`],
      ["Ports", service.ports.join(", ")],
      ["Networks", links("networks")],
      ["Volumes", volumes.length > 0 && joined(volumes.map((volume) => link("volumes", volume.id)))],
      ["Secrets", links("secrets")],
      ["Configs", links("configs")],
    ])}
    ${job && html`<${Card} title="Runs">${runTable(service, attempts)}<//>`}
    ${service.routed && html`<${ServiceRoutes} id=${service.id} />`}
    <${Usage} section="services" id=${service.id} />
    ${(!job || tasks.length > 0) && html`<${Card} title="Tasks">${taskTable(tasks, "No tasks.")}<//>`}
    ${!job && attempts.length > 0 && html`<details class="card"><summary>Earlier tasks (${attempts.length})</summary>${taskTable(attempts, "")}</details>`}
    <${Diagnosis} section="services" id=${service.id} />`;
}

/** @param {Service} service @param {Task[]} tasks */
function logs(service, tasks) {
  const task = parameter("task");
  const select = (/** @type {FieldEvent} */ event) => setParameter("task", event.currentTarget.value);
  const picker = html`<select aria-label="Task" value=${task} onChange=${select}>
    <option value="">All tasks and earlier attempts</option>
    ${tasks.map(({ id, name, state }) => html`<option key=${id} value=${id}>${name}.${id.slice(0, 4)} (${state})</option>`)}
  </select>`;
  return html`<${Logs} service=${service.id} name=${service.name} task=${task} picker=${picker} />`;
}

/** @param {Service} service @param {Revision[]} revisions */
function versions(service, revisions) {
  return revisions.map((revision, at) => {
    const aside = html`<span class="soft grow" title=${date(revision.since)}>${revision.since > 0 && relative(revision.since)}</span>
      ${revision.failed && tags(["failed"])}
      ${at === 0 ? tags(["current"]) : actionButton("deploy", `Roll back to version ${revision.number}`, () => rollBack(service, revision.number))}`;
    return html`<${Card} key=${revision.number} title="Version ${revision.number}" aside=${aside}><div class="body">
      ${revision.update ? differences(revision.update) : html`<p class="soft">The oldest version that is kept, with the image ${revision.image}.</p>`}
    </div><//>`;
  });
}

/** @param {{service: Service}} props */
function ServiceDetails({ service }) {
  /** @type {import("/parts/basics.js").Polled<Details>} */
  const polled = usePolled(url`details/services/${service.id}`, 5, service.revision);
  const details = polled.data;
  const tasks = all("tasks").filter((task) => task.service === service.id);
  const attempts = details?.attempts ?? [];
  const earlier = attempts.filter((task) => !cluster.tasks.has(task.id));
  const [current, ...older] = details?.revisions ?? [];
  const previous = older.find((revision) => !revision.failed) ?? older[0];
  const job = isJob(service);
  const actions = [
    service.mode === "replicated" && actionButton("deploy", "Scale", () => scale(service)),
    actionButton("deploy", "Update image", () => update(service)),
    actionButton("deploy", job ? "Run now" : "Restart tasks", () => restart(service)),
    previous && actionButton("deploy", "Roll back", () => rollBack(service, previous.number)),
    actionButton("deploy", "Remove", () => remove(service)),
  ];
  const tabs = {
    overview: ["Overview", () => overview(service, tasks, job ? attempts : earlier)],
    logs: ["Logs", () => logs(service, [...tasks, ...earlier])],
    settings: ["Settings", () => (details ? settingCards(current.settings) : pending(polled))],
    versions: ["Versions", () => (details ? versions(service, details.revisions) : pending(polled))],
    events: eventsTab(service.id),
  };
  const parent = html`<a href=${job ? "/jobs" : "/services"}>${job ? "Jobs" : "Services"}</a>${service.stack && [" / ", link("stacks", service.stack)]}`;
  return html`<${Page} title=${service.name} parent=${parent} badge=${badge(tone(service.id))} actions=${actions} tabs=${tabs} />`;
}

/** @param {{name: string}} props */
export function ServicePage({ name }) {
  const service = find("services", name);
  return service ? html`<${ServiceDetails} key=${service.id} service=${service} />` : notFound(`The service ${name}`);
}
