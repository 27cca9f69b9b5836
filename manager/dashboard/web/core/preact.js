// Types for the parts of the vendored Preact that the dashboard uses.
import * as vendor from "/vendor/preact.js";

/** @typedef {unknown} Content Anything that Preact renders. It escapes strings, so users' text stays text. */
/** @typedef {Event & {currentTarget: HTMLInputElement}} FieldEvent */

const preact = /** @type {any} */ (vendor);

/** @type {(strings: TemplateStringsArray, ...values: unknown[]) => Content} */
export const html = preact.html;
/** @type {(content: Content, parent: Element) => void} */
export const render = preact.render;
/** @type {<T>(initial: T) => [T, (next: T) => void]} */
export const useState = preact.useState;
/** @type {<T = HTMLElement>(initial?: T) => {current: T}} */
export const useRef = preact.useRef;
/** @type {(effect: () => void | (() => void), inputs?: unknown[]) => void} */
export const useEffect = preact.useEffect;
/** @type {(effect: () => void | (() => void), inputs?: unknown[]) => void} */
export const useLayoutEffect = preact.useLayoutEffect;

/** @type {WeakMap<object, {variant: string, content: Content}>} */
const rendered = new WeakMap();

/**
 * Renders an immutable object again only if `variant` has changed. Preact skips content that it has seen, which keeps long lists fast.
 * @param {object} object @param {string} variant @param {() => Content} draw
 */
export function cached(object, variant, draw) {
  if (rendered.get(object)?.variant !== variant) rendered.set(object, { variant, content: draw() });
  return rendered.get(object)?.content;
}
