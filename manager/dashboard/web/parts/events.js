// Recent events, and the audit log.
import { url } from "/core/api.js";
import { clock, date } from "/core/format.js";
import { html } from "/core/preact.js";
import { parameter, setParameter } from "/core/router.js";
import { Page, mention, pending, prose, usePolled } from "/parts/basics.js";
import { filterField, filtered, table, unlessFiltered } from "/parts/table.js";

/** @import { FieldEvent } from "/core/preact.js" */
/**
 * @typedef {{at: number, kind: string, id: string, name: string, action: string, detail: string, node: string,
 *   author: string | null, from: string | null}} Happening
 */

/**
 * A table of events: of the objects `refs`, or of all. `audit` selects users' changes, and `routine` adds normal task events.
 * @param {{refs?: string[], audit?: boolean, routine?: boolean, limit?: number}} props
 */
export function Events({ refs = [], audit = false, routine = true, limit }) {
  /** @type {import("/parts/basics.js").Polled<Happening[]>} */
  const polled = usePolled(`events?audit=${audit}&routine=${routine}${refs.map((ref) => url`&ref=${ref}`).join("")}`, 5);
  if (!polled.data) return pending(polled);
  const events = filtered(polled.data, Object.values);
  const rows = events.slice(0, limit).map((event, at) => ({ id: String(at), event }));
  return table(rows, [
    { title: "Time", cell: ({ event }) => html`<time title=${date(event.at)}>${audit ? date(event.at) : clock(event.at)}</time>` },
    { title: "Object", cell: ({ event }) => html`<span class="soft">${event.kind}</span> ${mention(event)}` },
    { title: "Event", wide: true, cell: ({ event: { action, node, detail } }) => html`
      <b>${action}</b>${node && ` on ${node}`}${detail && detail !== `on ${node}` && [": ", prose(detail)]}` },
    { title: "User", cell: ({ event }) => event.author && html`${event.author}${audit && html` <span class="soft">from ${event.from}</span>`}` },
  ], unlessFiltered(audit ? "No changes in the last seven days." : "No events in the last hour."));
}

/** The tab with the events of some objects. @param {string[]} refs @returns {[string, () => unknown]} */
export const eventsTab = (...refs) => ["Events", () => html`<div class="card"><${Events} refs=${refs} /></div>`];

export function EventsPage() {
  const routine = parameter("tasks") !== "";
  const toggle = (/** @type {FieldEvent} */ event) => setParameter("tasks", event.currentTarget.checked ? "all" : "");
  const actions = html`<label class="check"><input type="checkbox" checked=${routine} onChange=${toggle} />Routine task events</label>
    ${filterField("Filter events")}`;
  return html`<${Page} title="Events" actions=${actions}><div class="card"><${Events} routine=${routine} /></div><//>`;
}

export function AuditPage() {
  return html`<${Page} title="Audit log" actions=${filterField("Filter changes")}><div class="card"><${Events} audit /></div><//>`;
}
