// Requests to the manager that serves the dashboard.

// The login link leaves the session's secret in the URL fragment. Unlike a cookie, local storage is private to this port.
if (/^#[\w-]{43}$/.test(location.hash)) {
  localStorage.session = location.hash.slice(1);
  history.replaceState(null, "", "/");
}

/** @type {string} */
export const session = localStorage.session ?? "";

/** An error response of the server. */
export class ApiError extends Error {
  /** @param {string} message @param {number} status */
  constructor(message, status) {
    super(message);
    this.status = status;
  }
}

/** @param {unknown} error */
export const messageOf = (error) => (error instanceof Error ? error.message : String(error));

/**
 * A template tag that builds a URL with escaped values.
 * @param {TemplateStringsArray} strings @param {(string | number)[]} values
 */
export const url = (strings, ...values) => String.raw(strings, ...values.map(encodeURIComponent));

/** @param {string} path @param {RequestInit} [options] */
export async function request(path, options = {}) {
  const response = await fetch(`/api/${path}`, { ...options, headers: { "x-swarm": session } });
  if (response.ok) return response;
  const body = await response.json().catch(() => ({}));
  throw new ApiError(body.message ?? `status ${response.status}`, response.status);
}

/** @param {string} path @param {AbortSignal} [signal] */
export const get = async (path, signal) => (await request(path, { signal })).json();

/** @param {string} path @param {string} [body] */
export const post = (path, body) => request(path, { method: "POST", body });

/**
 * Yields the pieces of a streaming response as text.
 * @param {string} path @param {RequestInit} options
 */
export async function* stream(path, options) {
  const { body } = await request(path, options);
  const reader = body?.pipeThrough(new TextDecoderStream()).getReader();
  for (let piece = await reader?.read(); piece && !piece.done; piece = await reader?.read()) yield piece.value;
}
