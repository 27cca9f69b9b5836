// A sortable table. On a phone, each row becomes a block.
import { collator } from "/core/cluster.js";
import { html } from "/core/preact.js";
import { parameter, remember, setParameter } from "/core/router.js";
import { empty } from "/parts/basics.js";

/** @import { Content, FieldEvent } from "/core/preact.js" */
/** @template T @typedef {{title: string, cell: (row: T) => Content, order?: (row: T) => number | string, wide?: boolean}} Column */

/** Number of rows that are shown at first, and added on request. */
const PAGE = 100;

/**
 * @template {{id: string}} T
 * @param {T[]} rows @param {Column<T>[]} columns @param {string} none The text for a table without rows.
 */
export function table(rows, columns, none) {
  if (!rows.length) return empty(none);
  const key = columns.map((column) => column.title).join();
  /** @type {{limit?: number, sort?: {title: string, direction: number}}} */
  const { limit = PAGE, sort = { title: "", direction: 1 } } = history.state?.[key] ?? {};
  const order = columns.find((column) => column.title === sort.title)?.order;
  const sorted = order ? rows.toSorted((a, b) => sort.direction * compare(order(a), order(b))) : rows;
  const heading = (/** @type {Column<T>} */ { title, order }) => {
    const active = title === sort.title;
    const toggle = () => remember(key, { limit, sort: { title, direction: active ? -sort.direction : 1 } });
    return html`<th scope="col" aria-sort=${active ? (sort.direction > 0 ? "ascending" : "descending") : undefined}>
      ${order ? html`<button onClick=${toggle}>${title}</button>` : title}</th>`;
  };
  const cell = (/** @type {Column<T>} */ column, /** @type {T} */ row) =>
    html`<td data-title=${column.title} class=${column.wide ? "wide" : undefined}>${column.cell(row)}</td>`;
  return html`
    <div class="scroll"><table>
      <thead><tr>${columns.map(heading)}</tr></thead>
      <tbody>${sorted.slice(0, limit).map((row) => html`<tr key=${row.id}>${columns.map((column) => cell(column, row))}</tr>`)}</tbody>
    </table></div>
    ${rows.length > limit && html`<p class="empty">${limit} of ${rows.length} shown${" "}
      <button onClick=${() => remember(key, { sort, limit: limit + PAGE })}>Show more</button></p>`}`;
}

/** @param {number | string} a @param {number | string} b */
function compare(a, b) {
  return typeof a === "number" && typeof b === "number" ? a - b : collator.compare(String(a), String(b));
}

/** A field that filters the page's list. Its text is part of the URL. @param {string} label */
export function filterField(label) {
  const update = (/** @type {FieldEvent} */ event) => setParameter("q", event.currentTarget.value);
  return html`<input type="search" placeholder=${label} aria-label=${label} value=${parameter("q")} onInput=${update} />`;
}

/** Returns the rows whose text matches the filter field. @template T @param {T[]} rows @param {(row: T) => unknown[]} text */
export function filtered(rows, text) {
  const wanted = parameter("q").trim().toLowerCase();
  return wanted ? rows.filter((row) => text(row).join(" ").toLowerCase().includes(wanted)) : rows;
}

/** Returns `none`, unless the filter field is why a list is empty. @param {string} none */
export const unlessFiltered = (none) => (parameter("q") ? "Nothing matches the filter." : none);
