// A shell in a task's container.
import { messageOf, post, stream, url } from "/core/api.js";
import { html, useEffect, useRef } from "/core/preact.js";

/** The size of a character in pixels, rounded up. */
const CELL = { width: 8, height: 16 };

/** Runs a terminal in `box` until `signal` aborts. @param {HTMLElement} box @param {string} task @param {AbortSignal} signal */
async function run(box, task, signal) {
  if (!document.getElementById("xterm")) {
    document.head.append(Object.assign(document.createElement("link"), { id: "xterm", rel: "stylesheet", href: "/vendor/xterm.css" }));
  }
  const xterm = /** @type {any} */ (await import("/vendor/xterm.js"));
  if (signal.aborted) return;
  const size = () => ({ rows: Math.max(10, Math.floor(box.clientHeight / CELL.height)), cols: Math.max(20, Math.floor(box.clientWidth / CELL.width) - 2) });
  const screen = new xterm.Terminal({ ...size(), fontSize: 13, cursorBlink: true });
  signal.addEventListener("abort", () => screen.dispose());
  screen.open(box);
  screen.focus();
  // The shell takes Tab and Escape, so Shift+Tab is left to the browser for leaving the terminal.
  screen.attachCustomKeyEventHandler((/** @type {KeyboardEvent} */ event) => !(event.key === "Tab" && event.shiftKey));

  const name = crypto.randomUUID();
  // One request at a time keeps the keys in order. Those typed meanwhile go together.
  let sending = Promise.resolve();
  let typed = "";
  const flush = async () => {
    const keys = typed;
    typed = "";
    if (keys) await post(`terminals/${name}/keys`, keys).catch(() => {});
  };
  screen.onData((/** @type {string} */ keys) => {
    typed += keys;
    sending = sending.then(flush);
  });
  addEventListener("resize", () => {
    const { rows, cols } = size();
    screen.resize(cols, rows);
    post(`terminals/${name}/size?rows=${rows}&columns=${cols}`).catch(() => {});
  }, { signal });

  try {
    const path = url`tasks/${task}/terminal/${name}?rows=${screen.rows}&columns=${screen.cols}`;
    for await (const output of stream(path, { method: "POST", signal })) screen.write(output);
  } catch (error) {
    if (!signal.aborted) screen.write(`\r\n[${messageOf(error)}]\r\n`);
  }
}

/** @param {{task: string}} props */
export function Terminal({ task }) {
  const box = useRef();
  useEffect(() => {
    const end = new AbortController();
    run(box.current, task, end.signal);
    return () => end.abort();
  }, [task]);
  return html`<div><div class="screen"><div ref=${box}></div></div><p class="soft footnote">Shift+Tab leaves the terminal.</p></div>`;
}
