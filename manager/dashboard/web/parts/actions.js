// Changes to the cluster. Each one that stops a task or ends autoscaling first says so and asks for confirmation.
//
// A dialog's request carries the fingerprint of what it showed, so the server refuses it if that has changed.
import { get, messageOf, post, url } from "/core/api.js";
import { all, changed, cluster, collator, may, status } from "/core/cluster.js";
import { capitalized, counted } from "/core/format.js";
import { html, useLayoutEffect, useRef, useState } from "/core/preact.js";
import { prose } from "/parts/basics.js";
import { differences } from "/parts/settings.js";

/** @import { Node, Service } from "/core/cluster.js" */
/** @import { Content, FieldEvent } from "/core/preact.js" */
/** @import { Revision } from "/parts/settings.js" */
/**
 * @typedef {object} Action A dialog and the request that it confirms. The functions get the text of the dialog's field.
 * @property {string} title
 * @property {string} verb
 * @property {{label: string, value: string, type: string}} [field]
 * @property {(value: string) => Content[]} effects
 * @property {(value: string) => string} path
 * @property {string} [body]
 * @property {() => string} [outdated] Says what has changed since the dialog was opened, as far as the live view knows.
 * @property {string} done
 */
/** @typedef {{fingerprint: string, image: string, range: string | null, replicas: number}} ServicePlan The type mirrors src/plans.rs. */

const LOST_FILES = "Files that a stopped task wrote outside a volume are lost.";
const NAMES_SHOWN = 24;
const TOAST_MS = 5000;

/** @type {Action | null} */
let open = null;
/** @type {{text: string, failed: boolean} | null} */
let toast = null;

/** Fetches a plan and opens its dialog. @param {() => Promise<Action>} plan */
async function confirm(plan) {
  try {
    const action = await plan();
    // A late response must not replace the plan that the user is reading.
    open ??= action;
    changed();
  } catch (error) {
    notify(messageOf(error), true);
  }
}

function closed() {
  open = null;
  changed();
}

/** Opens a dialog about a service as it is now. @param {Service} service @param {(plan: ServicePlan) => Action | Promise<Action>} describe */
const confirmFor = (service, describe) => confirm(async () => {
  /** @type {ServicePlan} */
  const plan = await get(url`plans/services/${service.id}`);
  const outdated = () => {
    const live = cluster.services.get(service.id);
    if (!live) return `${service.name} has been removed.`;
    // The live view may still be older than the plan.
    if (live.fingerprint === plan.fingerprint || live.fingerprint === service.fingerprint) return "";
    const replicas = live.mode === "replicated" ? `, with ${counted(live.wanted, "replica")}` : "";
    return `${service.name} has changed since this dialog was opened: it is at version ${live.revision}${replicas}.`;
  };
  return { ...(await describe(plan)), outdated };
});

/** Shows a message. An error stays until it is dismissed. @param {string} text @param {boolean} [failed] */
export function notify(text, failed = false) {
  const shown = (toast = text ? { text, failed } : null);
  if (shown && !failed) setTimeout(() => toast === shown && notify(""), TOAST_MS);
  changed();
}

/** @param {Service} service */
const replaces = (service) => `This stops and replaces its tasks (${service.running} running).`;

/** @param {ServicePlan} plan @param {number} replicas */
function scaleEffects({ replicas: wanted, range }, replicas) {
  const stopped = wanted - replicas;
  if (stopped === 0) return [`The service has ${counted(replicas, "replica")}${range ? `, and scales automatically (${range})` : ""}.`];
  return [
    `The service goes from ${wanted} to ${counted(replicas, "replica")}.`,
    range && `This ends autoscaling (${range} replicas): the service stays at ${replicas}.`,
    stopped > 0 && (replicas === 0 ? "This stops all its tasks: the service becomes unavailable." : `This stops ${counted(stopped, "task")}.`),
    stopped > 0 && LOST_FILES,
  ];
}

/** @param {Service} service */
export const scale = (service) => confirmFor(service, (plan) => ({
  title: `Scale ${service.name}`,
  verb: "Scale",
  field: { label: "Replicas", value: String(plan.replicas), type: "number" },
  effects: (value) => (value ? scaleEffects(plan, Number(value)) : []),
  path: (value) => url`services/${service.id}/scale?replicas=${value}&from=${plan.replicas}&confirmed=${plan.fingerprint}`,
  done: `Scaling ${service.name}.`,
}));

/** @param {Service} service */
export const update = (service) => confirmFor(service, (plan) => ({
  title: `Update the image of ${service.name}`,
  verb: "Update",
  field: { label: "Image", value: plan.image, type: "text" },
  effects: () => [replaces(service), LOST_FILES],
  path: (value) => url`services/${service.id}/update?image=${value.trim()}&confirmed=${plan.fingerprint}`,
  done: `Updating ${service.name}.`,
}));

/** @param {Service} service */
export const restart = (service) => confirmFor(service, (plan) => ({
  title: service.mode === "job" ? `Run ${service.name} now?` : `Restart the tasks of ${service.name}?`,
  verb: service.mode === "job" ? "Run" : "Restart",
  effects: () => (service.mode === "job" ? ["This starts a new run, which can replace a run in progress."] : [replaces(service), LOST_FILES]),
  path: () => url`services/${service.id}/restart?confirmed=${plan.fingerprint}`,
  done: `Starting new tasks of ${service.name}.`,
}));

/** @param {Service} service @param {number} number */
export const rollBack = (service, number) => confirmFor(service, async (plan) => {
  // The differences are read after the fingerprint, so they cannot be older.
  /** @type {{revisions: Revision[]}} */
  const { revisions } = await get(url`details/services/${service.id}`);
  const target = revisions.find((revision) => revision.number === number);
  if (!target) throw new Error(`Version ${number} of ${service.name} is no longer kept.`);
  return {
    title: `Roll back ${service.name} to version ${number}?`,
    verb: "Roll back",
    effects: () => [
      `This restores version ${number}, with the image ${target.image}, and stops the tasks that do not match it (${service.running} running).`,
      ...(target.failed ? ["The update to this version did not complete."] : []),
      differences(target.rollback),
      LOST_FILES,
    ],
    path: () => url`services/${service.id}/rollback?to=${number}&confirmed=${plan.fingerprint}`,
    done: `Rolling back ${service.name} to version ${number}.`,
  };
});

/** @param {Service} service */
export const remove = (service) => confirmFor(service, (plan) => ({
  title: `Remove ${service.name}?`,
  verb: "Remove",
  effects: () => [`This stops its tasks (${service.running} running) and deletes their logs and its versions. Named volumes are kept.`, LOST_FILES],
  path: () => url`services/${service.id}/remove?confirmed=${plan.fingerprint}`,
  done: `Removed ${service.name}.`,
}));

/** Shows the plan for undoing a stack's last deployment. @param {string} stack */
export const undo = (stack) => confirm(async () => {
  /** @type {{steps: {action: string, kind: string, name: string, detail: string}[], warnings: string[], undoes: number, fingerprint: string}} */
  const plan = await (await post(url`stacks/${stack}/undo`)).json();
  const steps = plan.steps.filter((step) => step.action !== "keep");
  const lines = steps.map((step) => `${capitalized(step.action)} ${step.kind} ${step.name}${step.detail && ` (${step.detail})`}`);
  const ofServices = steps.filter((step) => step.kind === "service");
  const removesStack = ofServices.length > 0 && ofServices.every((step) => step.action === "remove")
    && all("services").every((service) => service.stack !== stack || ofServices.some((step) => step.name === service.name));
  return {
    title: `Undo the last deployment of ${stack}?`,
    verb: "Undo",
    effects: () => [
      `This returns to the state before deployment #${plan.undoes}.`,
      removesStack && html`<b>This removes the stack: none of its services remains.</b>`,
      html`<ul>${lines.map((line) => html`<li>${line}</li>`)}</ul>`,
      ...plan.warnings.map(prose),
      LOST_FILES,
    ],
    path: () => url`stacks/${stack}/undo?confirmed=${plan.fingerprint}`,
    done: `Undoing the last deployment of ${stack}.`,
  };
});

/** @param {Node} node @param {"active" | "pause"} availability */
export function setAvailability(node, availability) {
  const done = availability === "active" ? `${node.name} accepts new tasks.` : `${node.name} accepts no new tasks.`;
  post(url`nodes/${node.id}/availability?to=${availability}`).then(() => notify(done), (error) => notify(messageOf(error), true));
}

/** @param {Node} node */
export const drain = (node) => confirm(async () => {
  /** @type {{fingerprint: string, tasks: string[]}} */
  const plan = await get(url`plans/nodes/${node.id}`);
  const names = plan.tasks.toSorted(collator.compare);
  const listed = names.slice(0, NAMES_SHOWN).join(", ") + (names.length > NAMES_SHOWN ? ", …" : "");
  return {
    title: `Drain ${node.name}?`,
    verb: "Drain",
    effects: () => [
      names.length ? `The node runs ${counted(names.length, "task")}: ${listed}.` : "The node has no running tasks.",
      "No new tasks are scheduled on it. Its replicas are stopped and replaced one at a time, but one that fits on no other node keeps running. Tasks of global services and jobs stop immediately.",
      LOST_FILES,
    ],
    path: () => url`nodes/${node.id}/availability?to=drain&confirmed=${plan.fingerprint}`,
    body: names.join("\n"),
    done: `Draining ${node.name}.`,
  };
});

/** Whether this is the second click of a double click, which may hit a button that the first has put there. @param {MouseEvent} event */
const isRepeated = (event) => event.detail > 1;

/**
 * A button for logins with at least `role`. It is disabled while the managers cannot commit changes.
 * @param {"deploy" | "admin"} role @param {string} label @param {() => unknown} action @param {boolean} [applies]
 */
export function actionButton(role, label, action, applies = true) {
  const disabled = !applies || Boolean(status.outdated || status.disconnected);
  const click = (/** @type {MouseEvent} */ event) => isRepeated(event) || action();
  return may(role) && html`<button key=${label} disabled=${disabled} onClick=${click}>${label}</button>`;
}

/** @param {{action: Action}} props */
function Dialog({ action }) {
  const { title, verb, field, effects, path, body, done } = action;
  /** @type {{current: HTMLDialogElement}} */
  const dialog = useRef();
  const [value, setValue] = useState(field?.value ?? "");
  const [progress, setProgress] = useState({ busy: false, error: "" });
  useLayoutEffect(() => dialog.current.showModal(), []);
  const close = () => dialog.current?.close();
  const submit = async (/** @type {Event} */ event) => {
    event.preventDefault();
    setProgress({ busy: true, error: "" });
    try {
      const response = await post(path(value), body);
      /** @type {{warnings?: string[]}} */
      const { warnings = [] } = response.status === 204 ? {} : await response.json();
      close();
      notify([done, ...warnings.map((text) => `Warning: ${text}.`)].join(" "), warnings.length > 0);
    } catch (error) {
      if (open === action) setProgress({ busy: false, error: messageOf(error) });
      else notify(messageOf(error), true);
    }
  };
  const outdated = !progress.busy && action.outdated?.();
  const shown = outdated ? [html`<p class="notice warning" role="alert">${outdated} Cancel, and start again.</p>`] : effects(value);
  // The field or else Cancel has the focus, so a stray Enter confirms nothing.
  return html`<dialog ref=${dialog} role="alertdialog" aria-labelledby="question" aria-describedby="effects" onclose=${closed}>
    <form class="stack" onSubmit=${submit}>
      <h2 id="question">${title}</h2>
      ${field && html`<label>${field.label}<input type=${field.type} min="0" required value=${value}
        onInput=${(/** @type {FieldEvent} */ event) => setValue(event.currentTarget.value)} /></label>`}
      <div id="effects">${shown.filter(Boolean).map((effect) => html`<div>${effect}</div>`)}</div>
      ${progress.error && html`<p class="notice error" role="alert">${prose(progress.error)}</p>`}
      <div class="row end">
        <button type="button" onClick=${close}>Cancel</button>
        <button class=${field ? "primary" : "danger"} disabled=${progress.busy || (field?.type === "number" && value === field.value)}
          onClick=${(/** @type {MouseEvent} */ event) => isRepeated(event) && event.preventDefault()}>${verb}</button>
      </div>
    </form>
  </dialog>`;
}

/** Shows the open dialog and the result of the last action. */
export const overlays = () => html`
  ${open && html`<${Dialog} key=${open.title} action=${open} />`}
  <div class="toast" role="status">${toast && html`<p class="notice ${toast.failed ? "error" : ""}">
    <span>${prose(toast.text)}</span><button onClick=${() => notify("")}>Dismiss</button></p>`}</div>`;
