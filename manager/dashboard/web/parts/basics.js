// The building blocks of every page.
import { get, messageOf, url } from "/core/api.js";
import { find, sectionOf } from "/core/cluster.js";
import { date, relative } from "/core/format.js";
import { html, useEffect, useState } from "/core/preact.js";
import { href, route } from "/core/router.js";

/** @import { Section } from "/core/cluster.js" */
/** @import { Content } from "/core/preact.js" */
/** @template T @typedef {{data?: T, error?: string}} Polled */

/**
 * Polls an API path while the page is visible, and at once when `version` changes. An error keeps the last data.
 * @param {string} path @param {number} seconds @param {unknown} [version]
 * @returns {Polled<any>}
 */
export function usePolled(path, seconds, version) {
  const [result, setResult] = useState(/** @type {Polled<unknown> & {path?: string}} */ ({}));
  useEffect(() => {
    const end = new AbortController();
    let data = result.path === path ? result.data : undefined;
    let timer = 0;
    const poll = async () => {
      let error;
      try {
        if (!document.hidden || data === undefined) data = await get(path, end.signal);
      } catch (failure) {
        error = messageOf(failure);
      }
      if (end.signal.aborted) return;
      setResult({ path, data, error });
      timer = setTimeout(poll, seconds * 1000);
    };
    poll();
    return () => {
      end.abort();
      clearTimeout(timer);
    };
  }, [path, version]);
  return result.path === path ? result : {};
}

/** Shows a message of the server, with its `commands` as code. @param {string} text */
export const prose = (text) => text.split("`").map((part, at) => (at % 2 ? html`<code>${part}</code>` : part));

/** @param {string} text */
export const empty = (text) => html`<p class="empty">${prose(text)}</p>`;

/** Stands in for data that has not arrived. @param {Polled<unknown>} polled */
export const pending = ({ error }) => (error ? empty(error) : html`<p class="empty" aria-busy="true">Loading …</p>`);

/** @param {number | null} at */
export const time = (at) => (at ? html`<time title=${date(at)}>${relative(at)}</time>` : "–");

/** @param {string[]} labels */
export const tags = (labels) => labels.map((label) => html`<span class="tag">${label}</span>`);

/**
 * Links to an object, or shows `fallback` if it does not exist.
 * @param {Section | undefined} section @param {string | null | undefined} reference @param {string} [fallback]
 */
export function link(section, reference, fallback = "–") {
  const object = section && reference && find(section, reference);
  if (!object) return fallback;
  // Volumes on different nodes may have the same name.
  const host = section === "volumes" && !find(section, object.name) && find("volumes", object.id)?.hostname;
  return html`<a href=${href(section, object)}>${object.name}${host && ` on ${host}`}</a>`;
}

/**
 * Links to an object that an event or a finding names. An ended task has a page, although the live view lacks it.
 * @param {{kind: string, id: string, name: string}} object
 */
export const mention = ({ kind, id, name }) => (kind === "task" ? html`<a href=${url`/tasks/${id}`}>${name}</a>` : link(sectionOf(kind), id, name));

/** @param {Content[]} items */
export const joined = (items) => (items.length ? items.map((item, at) => [at > 0 && ", ", item]) : "–");

/** @param {{title: string, aside?: Content, children: Content}} props */
export function Card({ title, aside, children }) {
  return html`<section class="card" aria-label=${title}><header><h2>${title}</h2>${aside}</header>${children}</section>`;
}

/** Shows an object's key figures. @param {[label: string, value: Content][]} items */
export function facts(items) {
  const shown = items.filter(([, value]) => value);
  return html`<dl class="facts">${shown.map(([label, value]) => html`<div key=${label}><dt>${label}</dt><dd>${value}</dd></div>`)}</dl>`;
}

/**
 * A page with its heading. `tabs` maps the last segment of each tab's URL to its label and content; the first is the default.
 * @param {{title: string, parent?: Content, badge?: Content, actions?: Content, children?: Content,
 *   tabs?: Record<string, [label: string, content: () => Content]>}} props
 */
export function Page({ title, parent, badge, actions, tabs = {}, children }) {
  const { view, name, tab } = route();
  const keys = Object.keys(tabs);
  const current = keys.includes(tab) ? tab : keys[0];
  const base = `/${view}/${encodeURIComponent(name)}`;
  useEffect(() => {
    document.title = `${title} · swarm`;
  }, [title]);
  return html`
    <header class="heading">
      <div>${parent && html`<p class="parent">${parent}</p>`}<div class="row"><h1 id="title">${title}</h1>${badge}</div></div>
      <div class="row">${actions}</div>
    </header>
    ${keys.length > 0 && html`<nav class="tabs" aria-label="Details">${keys.map((key, at) => html`
      <a key=${key} href=${at ? `${base}/${key}` : base} aria-current=${key === current ? "page" : undefined}>${tabs[key][0]}</a>`)}</nav>`}
    <div class="stack" key=${current}>${current ? tabs[current][1]() : children}</div>`;
}

/** @param {string} name */
export const notFound = (name) => html`<${Page} title="Not found">${empty(`${name} does not exist, or it was removed.`)}<//>`;
