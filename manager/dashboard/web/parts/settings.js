// An object's settings, and the differences between two revisions of them.
import { url } from "/core/api.js";
import { html } from "/core/preact.js";
import { Card, pending, usePolled } from "/parts/basics.js";

/** @typedef {[group: string, name: string, value: string]} Setting */
/** @typedef {{changes: [name: string, before: string | null, after: string | null][], replacesTasks: boolean}} Difference */
/** @typedef {{number: number, since: number, failed: boolean, image: string, settings: Setting[], update: Difference | null, rollback: Difference}} Revision */

/** @param {string} text */
const capitalized = (text) => text.charAt(0).toUpperCase() + text.slice(1);

/** @param {Setting[]} settings */
export function settingCards(settings) {
  const groups = [...new Set(settings.map(([group]) => group))];
  const rows = (/** @type {string} */ title) => settings.filter(([group]) => group === title);
  return html`<div class="columns">${groups.map((title) => html`<${Card} key=${title} title=${capitalized(title || "general")}>
    <dl class="body pairs settings">${rows(title).map(([, name, value]) => html`<dt>${name}</dt><dd>${value}</dd>`)}</dl><//>`)}</div>`;
}

/** Fetches and shows an object's settings. @param {{section: string, id: string}} props */
export function Settings({ section, id }) {
  const polled = usePolled(url`details/${section}/${id}`, 10);
  return polled.data ? settingCards(polled.data.settings) : pending(polled);
}

/** Lists the settings that differ, with their old and new values. @param {Difference} difference */
export function differences({ changes, replacesTasks }) {
  return html`<dl class="pairs differences">${changes.map(([name, before, after]) => html`<dt>${capitalized(name)}</dt>
    <dd>${before !== null && html`<del>${before}</del>`}${after !== null && html`<ins>${after}</ins>`}</dd>`)}</dl>
    ${!changes.length && html`<p class="soft">No setting differs.</p>`}
    ${replacesTasks && html`<p class="soft">This change replaces tasks.</p>`}`;
}
