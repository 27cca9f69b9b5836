// Entry point: checks the login, then loads the application.
//
// The server allows only a few requests on a connection that has not shown a session, so the other modules load after that.
import { ApiError, get, messageOf } from "/core/api.js";
import { follow, user } from "/core/cluster.js";

const RETRY_MS = 2000;
const USED_LINK = "This login link has been used, or is older than ten minutes. Run `swarm dashboard` for a new one.";

if (localStorage.theme) document.documentElement.dataset.theme = localStorage.theme;
try {
  // The server redirects a valid login link.
  if (location.pathname === "/login") throw new ApiError(USED_LINK, 401);
  Object.assign(user, await get("session"));
  follow();
  document.head.append(/** @type {HTMLTemplateElement} */ (document.getElementById("modules")).content);
  (await import("/shell.js")).start();
} catch (error) {
  const code = (/** @type {string} */ textContent) => Object.assign(document.createElement("code"), { textContent });
  document.getElementById("progress")?.replaceChildren(...messageOf(error).split("`").map((part, at) => (at % 2 ? code(part) : part)));
  if (!(error instanceof ApiError)) setTimeout(() => location.reload(), RETRY_MS);
}
