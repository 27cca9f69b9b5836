// The search field, which goes to any object by name.
import { SECTIONS, all } from "/core/cluster.js";
import { html, useLayoutEffect, useRef, useState } from "/core/preact.js";
import { go, href } from "/core/router.js";

/** @import { FieldEvent } from "/core/preact.js" */

const RESULTS_MAX = 10;

/** @param {string} text */
function search(text) {
  const wanted = text.trim().toLowerCase();
  if (!wanted) return [];
  const found = SECTIONS.flatMap((section) => all(section)
    .filter((object) => object.name.toLowerCase().includes(wanted) || object.id === wanted)
    .slice(0, RESULTS_MAX)
    .map((object) => ({ name: object.name, kind: section.slice(0, -1), path: href(section, object) })));
  return found.sort((a, b) => Number(b.name === wanted) - Number(a.name === wanted)).slice(0, RESULTS_MAX);
}

export function Search() {
  const field = useRef();
  const [text, setText] = useState("");
  const [selected, select] = useState(0);
  useLayoutEffect(() => addEventListener("keydown", (event) => {
    const typing = event.target instanceof Element && event.target.closest("input, textarea, select, dialog");
    if (event.key !== "/" || typing) return;
    event.preventDefault();
    field.current.focus();
  }), []);
  const results = search(text);
  const type = (/** @type {string} */ value) => {
    setText(value);
    select(0);
  };
  const open = (/** @type {string} */ path) => {
    type("");
    go(path);
  };
  const press = (/** @type {KeyboardEvent} */ event) => {
    const by = { ArrowDown: 1, ArrowUp: results.length - 1 }[event.key];
    if (by && results.length) select((selected + by) % results.length);
    else if (event.key === "Enter" && results[selected]) open(results[selected].path);
    else return;
    event.preventDefault();
  };
  // Pressing a result must not take the focus from the field, which would close the list before the click.
  const keepFocus = (/** @type {Event} */ event) => event.preventDefault();
  return html`<div class="search">
    <input ref=${field} type="search" role="combobox" placeholder="Search (press /)" aria-label="Search the cluster" value=${text}
      aria-expanded=${String(text !== "")} aria-controls="results" aria-activedescendant=${results[selected] && `result-${selected}`}
      onInput=${(/** @type {FieldEvent} */ event) => type(event.currentTarget.value)} onKeyDown=${press} onBlur=${() => type("")} />
    ${text && html`<ul id="results" class="card" role="listbox" onMouseDown=${keepFocus}>
      ${results.map(({ name, kind, path }, at) => html`<li id="result-${at}" role="option" aria-selected=${String(at === selected)}
        onClick=${() => open(path)}>${name}<span class="soft">${kind}</span></li>`)}
      ${!results.length && html`<li class="soft">Nothing matches.</li>`}
    </ul>`}
  </div>`;
}
