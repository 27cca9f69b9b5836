// Entry point: checks the login, then loads the application.
//
// The server allows only a few requests on a connection that has not shown a session, so the other modules load after that.
import { ApiError, get, messageOf } from "/core/api.js";
import { follow, user } from "/core/cluster.js";

const RETRY_MS = 2000;

if (localStorage.theme) document.documentElement.dataset.theme = localStorage.theme;
try {
  Object.assign(user, await get("session"));
  follow();
  (await import("/shell.js")).start();
} catch (error) {
  document.getElementById("progress")?.replaceChildren(messageOf(error).replaceAll("`", ""));
  if (!(error instanceof ApiError)) setTimeout(() => location.reload(), RETRY_MS);
}
