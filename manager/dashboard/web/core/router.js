// The URL is the only state of navigation: /SECTION/NAME/TAB?FILTERS.
import { url } from "/core/api.js";
import { changed, cluster, find } from "/core/cluster.js";

/** @import { Named, Section } from "/core/cluster.js" */

/** Returns the current path's three segments. Absent ones are empty. */
export function route() {
  const [view = "", name = "", tab = ""] = location.pathname.slice(1).split("/");
  try {
    return { view, name: decodeURIComponent(name), tab };
  } catch {
    return { view, name, tab };
  }
}

/** @param {string} name */
export const parameter = (name) => new URLSearchParams(location.search).get(name) ?? "";

/** Sets or removes a query parameter without adding to the history. @param {string} name @param {string} value */
export function setParameter(name, value) {
  const next = new URL(location.href);
  if (value) next.searchParams.set(name, value);
  else next.searchParams.delete(name);
  history.replaceState(history.state, "", next);
  changed();
}

/** Stores a detail of the view in `history.state`, so that the Back button restores it. @param {string} key @param {unknown} value */
export function remember(key, value) {
  history.replaceState({ ...history.state, [key]: value }, "");
  changed();
}

/** @param {string} path */
export function go(path) {
  if (path !== location.pathname + location.search) history.pushState(null, "", path);
  scrollTo(0, 0);
  changed();
}

/**
 * Returns an object's URL. It has the name if that is unique, so that a link outlives a redeployment.
 * @param {Section} section @param {Named} object
 */
export function href(section, object) {
  const view = section === "services" && cluster.services.get(object.id)?.mode === "job" ? "jobs" : section;
  const byName = section !== "tasks" && find(section, object.name)?.id === object.id;
  return url`/${view}/${byName ? object.name : object.id}`;
}

/**
 * Makes links and the Back button change the view without loading the page again.
 * @param {() => void} draw Draws at once: the browser can restore a scroll position only in a page of that length.
 */
export function startRouter(draw) {
  addEventListener("popstate", () => {
    // A dialog belongs to the view that opened it.
    document.querySelector("dialog")?.close();
    draw();
  });
  addEventListener("click", (event) => {
    const path = event.target instanceof Element && event.target.closest("a")?.getAttribute("href");
    if (!path || !path.startsWith("/") || event.ctrlKey || event.metaKey || event.shiftKey || event.altKey) return;
    event.preventDefault();
    go(path);
  });
}
