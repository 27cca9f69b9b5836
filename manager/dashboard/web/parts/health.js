// Shows health. Every verdict comes from the findings of the status report.
import { url } from "/core/api.js";
import { cluster, findingsOf, status } from "/core/cluster.js";
import { capitalized } from "/core/format.js";
import { html } from "/core/preact.js";
import { href } from "/core/router.js";
import { Card, joined, mention, pending, prose, usePolled } from "/parts/basics.js";

/** @import { Finding, Named, Section, Task } from "/core/cluster.js" */
/** @typedef {"error" | "warning" | "ok" | "idle"} Tone */
/** @typedef {{summary: string, advice: string[], parts: {subject: string, well: boolean, text: string, lines: string[]}[]}} Explanation */

/** Maximum number of affected objects that a finding links to. */
const AFFECTED_SHOWN = 8;
const LABELS = { error: "Error", warning: "Warning", ok: "Healthy", idle: "Unknown" };

/** @param {Finding[]} findings Most severe first. @returns {Tone} */
export function toneOf(findings) {
  const severity = findings[0]?.severity;
  if (severity === "error" || severity === "warning") return severity;
  return status.checked && !status.outdated && !status.disconnected ? "ok" : "idle";
}

/** Returns the tone of the worst finding that affects these objects. @param {string[]} ids */
export const tone = (...ids) => toneOf(findingsOf(...ids));

/** A task that has failed or cannot start takes the tone of its service. @param {Task} task @returns {Tone} */
export function taskTone(task) {
  const own = tone(task.id);
  if (own === "error" || own === "warning" || task.runs) return own;
  const inherited = task.waits || ["complete", "shutdown"].includes(task.state) ? "idle" : tone(task.service);
  return inherited === "ok" ? "idle" : inherited;
}

/** @param {Tone} tone @param {string} [label] */
export const badge = (tone, label = LABELS[tone]) => html`<span class="badge ${tone}">${label}</span>`;

/** Links to an object, with a mark for its health. @param {Section} section @param {Named} object @param {Tone} [shown] */
export function marked(section, object, shown = tone(object.id)) {
  return html`<a class="marked" href=${href(section, object)}><span class="dot ${shown}" role="img" aria-label=${LABELS[shown]}></span>${object.name}</a>`;
}

/** Shows the lines of a finding or explanation. Those that quote a log start with "|", and stay as they are. @param {string[]} lines */
const detailLines = (lines) => lines.length > 0 && html`<pre>${lines.map((line) => [/^\s*\|/.test(line) ? line : prose(line), "\n"])}</pre>`;

/** Shows advice, with its steps "(1) …; (2) …" as a list. @param {string} advice @param {import("/core/preact.js").Content} [extra] */
function nextStep(advice, extra) {
  const [lead = "", ...steps] = advice.split(/;? \(\d\) /);
  return html`<p class="soft"><b>Next step:</b> ${prose(lead)}${extra}</p>
    ${steps.length > 0 && html`<ol class="soft advice">${steps.map((step) => html`<li>${prose(capitalized(step))}</li>`)}</ol>`}`;
}

/** The codes of the findings whose next step is to read the service's log. */
const EXPLAINED_BY_LOG = ["non-zero-exit", "unhealthy", "job-failed", "job-overdue"];

/** @param {Finding} finding */
function findingItem({ id, code, severity, subject, text, advice, details, affected }) {
  const links = affected.slice(0, AFFECTED_SHOWN).map(mention);
  const more = affected.length - links.length;
  const logged = EXPLAINED_BY_LOG.includes(code) && affected.map(({ id }) => cluster.services.get(id)).find(Boolean);
  return html`<li key=${id} class=${severity} data-code=${code} data-severity=${severity}>
    <div class="row"><span class="badge ${severity}">${capitalized(severity)}</span><h3>${subject}</h3><code class="code">${code}</code></div>
    <p>${prose(text)}</p>
    ${detailLines(details)}
    ${advice && nextStep(advice, logged && html` · <a class="links" href="${href("services", logged)}/logs">Open the log</a>`)}
    ${links.length > 0 && html`<p class="soft"><b>Affects:</b> ${joined(links)}${more > 0 && ` and ${more} more`}</p>`}
  </li>`;
}

/** @param {Finding[]} findings */
export function findingList(findings) {
  const title = findings.some((finding) => finding.severity !== "note") ? "Problems" : "Notes";
  return findings.length > 0 && html`<${Card} title=${title}><ul class="findings">${findings.map(findingItem)}</ul><//>`;
}

/** The explanation that `swarm why` prints. @param {{section: Section, id: string}} props */
export function Diagnosis({ section, id }) {
  /** @type {import("/parts/basics.js").Polled<Explanation>} */
  const polled = usePolled(url`why/${section}/${id}`, 3);
  const why = polled.data;
  // The findings above the explanation already give their next steps.
  const advice = why?.advice.filter((step) => !findingsOf(id).some((finding) => finding.advice === step)) ?? [];
  return html`<${Card} title="Diagnosis">${!why ? pending(polled) : html`<div class="body diagnosis">
    <p class="summary">${prose(why.summary)}</p>
    ${advice.map((step) => nextStep(step))}
    <dl class="pairs">${why.parts.map((part) => html`
      <dt class=${part.well ? undefined : "flagged"}>${part.subject}</dt>
      <dd>${prose(part.text)}${detailLines(part.lines)}</dd>`)}</dl>
  </div>`}<//>`;
}
