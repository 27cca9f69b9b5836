// An object's settings, and the differences between two revisions of them.
import { url } from "/core/api.js";
import { html } from "/core/preact.js";
import { Card, pending, usePolled } from "/parts/basics.js";

/** @typedef {[group: string, name: string, value: string]} Setting */
/** @typedef {{number: number, since: number, image: string, settings: Setting[]}} Revision */

/** @param {Setting[]} settings */
export function settingCards(settings) {
  const groups = [...new Set(settings.map(([group]) => group))];
  const rows = (/** @type {string} */ title) => settings.filter(([group]) => group === title);
  return html`<div class="columns">${groups.map((title) => html`<${Card} key=${title} title=${title}>
    <dl class="body pairs settings">${rows(title).map(([, name, value]) => html`<dt>${name}</dt><dd>${value}</dd>`)}</dl><//>`)}</div>`;
}

/** Fetches and shows an object's settings. @param {{section: string, id: string}} props */
export function Settings({ section, id }) {
  const polled = usePolled(url`details/${section}/${id}`, 10);
  return polled.data ? settingCards(polled.data.settings) : pending(polled);
}

/** Maps each setting's full name to its value. A repeated name, as in an environment, keeps all values. @param {Setting[]} settings */
function byName(settings) {
  /** @type {Map<string, string>} */
  const values = new Map();
  for (const [group, name, value] of settings) {
    const key = `${group} › ${name}`;
    values.set(key, values.has(key) ? `${values.get(key)}\n${value}` : value);
  }
  return values;
}

/** @param {string | undefined} value */
const shortened = (value) => value?.replace(/^(sha256:[0-9a-f]{12})[0-9a-f]{52}$/, "$1…");

/** Lists the settings that differ, with their old and new values. @param {Revision} from @param {Revision} to */
export function differences(from, to) {
  const [before, after] = [byName(from.settings), byName(to.settings)];
  const names = [...new Set([...after.keys(), ...before.keys()])].filter((name) => before.get(name) !== after.get(name));
  if (!names.length) return html`<p class="soft">No difference in the settings that the dashboard shows.</p>`;
  return html`<dl class="pairs differences">${names.map((name) => html`<dt>${name}</dt>
    <dd>${before.has(name) && html`<del>${shortened(before.get(name))}</del>`}${after.has(name) && html`<ins>${shortened(after.get(name))}</ins>`}</dd>`)}</dl>`;
}
