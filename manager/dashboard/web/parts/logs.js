// The merged log of a service's current and earlier tasks.
import { messageOf, stream, url } from "/core/api.js";
import { capitalized, clock, counted, date } from "/core/format.js";
import { cached, html, useEffect, useLayoutEffect, useRef, useState } from "/core/preact.js";
import { parameter, setParameter } from "/core/router.js";
import { notify } from "/parts/actions.js";
import { prose } from "/parts/basics.js";

/** @import { FieldEvent } from "/core/preact.js" */
/** @typedef {{key: number, at: number, stderr: boolean, text: string, task: string, name: string}} Line `at` is in milliseconds. */

/** Number of past lines requested per task, unless there is a search. */
const TAIL = 300;
/** Maximum number of lines on the page. The oldest are dropped. */
const LINES_MAX = 2000;
/** The same for their characters. The newest line stays whatever its length. */
const TEXT_MAX = 8 << 20;
/** Maximum size of a download, which is sorted in memory. */
const DOWNLOAD_MAX = 64 << 20;
const REDRAW_MS = 250;
const RETRY_MS = 2000;
const COLOURS = 6;
// eslint-disable-next-line no-control-regex -- A terminal's control sequences start with the escape character.
const CONTROL_SEQUENCE = /\x1b(\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b]*(\x07|\x1b\\)|\(B)/g;

/** @param {Line} a @param {Line} b */
const byTime = (a, b) => a.at - b.at || a.key - b.key;

/** Yields a log's batches of lines, and the server's notices about missing ones. @param {string} path @param {AbortSignal} [signal] */
async function* read(path, signal) {
  let rest = "";
  let key = 0;
  for await (const piece of stream(path, { signal })) {
    const records = (rest + piece).split("\n");
    rest = records.pop() ?? "";
    for (const record of records) {
      /** @type {{task: string, name: string, lines?: [number, boolean, string][], notice?: string}} */
      const { task, name, lines = [], notice } = JSON.parse(record);
      yield { notice, lines: lines.map(([at, stderr, text]) => ({ key: key++, at, stderr, text, task, name })) };
    }
  }
}

/**
 * Streams a log, and returns its newest lines in order. Reads it again after an interruption, and when `attempt` changes.
 * @param {string} path @param {number} attempt
 */
function useLog(path, attempt) {
  const [log, setLog] = useState({ lines: /** @type {Line[]} */ ([]), notices: /** @type {string[]} */ ([]), ended: false });
  useEffect(() => {
    const end = new AbortController();
    /** @type {Line[]} */
    let lines = [];
    /** @type {Set<string>} */
    const notices = new Set();
    let timer = 0;
    const show = (ended = false) => {
      clearTimeout(timer);
      timer = 0;
      lines = lines.sort(byTime).slice(-LINES_MAX);
      let size = lines.reduce((sum, line) => sum + line.text.length, 0);
      while (size > TEXT_MAX && lines.length > 1) size -= lines.shift()?.text.length ?? 0;
      if (!end.signal.aborted) setLog({ lines: [...lines], notices: [...notices].slice(-3), ended });
    };
    const follow = async () => {
      /** @type {Line[]} */
      const previous = lines;
      lines = [];
      notices.clear();
      try {
        for await (const batch of read(path, end.signal)) {
          for (const line of batch.lines) lines.push(line);
          if (batch.notice) notices.add(batch.notice);
          timer ||= setTimeout(() => show(), REDRAW_MS);
        }
      } catch (error) {
        if (end.signal.aborted) return;
        if (!lines.length) lines = previous;
        notices.add(`the log was interrupted: ${messageOf(error)}; retrying …`);
        setTimeout(follow, RETRY_MS);
      }
      show(true);
    };
    show();
    follow();
    return () => end.abort();
  }, [path, attempt]);
  return log;
}

/** Saves a whole log as a file. @param {string} path @param {string} name */
async function download(path, name) {
  /** @type {Line[]} */
  const lines = [];
  let size = 0;
  const end = new AbortController();
  for await (const batch of read(path, end.signal)) {
    if (batch.notice) notify(`The download is incomplete: ${batch.notice}`, true);
    for (const line of batch.lines) {
      lines.push(line);
      size += line.text.length + 64;
    }
    if (size > DOWNLOAD_MAX) {
      end.abort();
      throw new Error("The log is larger than 64 MiB. Search it first, or use `swarm service logs`.");
    }
  }
  const text = lines.sort(byTime).map((line) => `${new Date(line.at).toISOString()} ${line.name}.${line.task} | ${line.text}\n`);
  const file = URL.createObjectURL(new Blob(text, { type: "text/plain" }));
  Object.assign(document.createElement("a"), { href: file, download: `${name}.log` }).click();
  URL.revokeObjectURL(file);
}

/** Marks the first match of `wanted`, which is in lower case. @param {string} text @param {string} wanted */
function highlighted(text, wanted) {
  const at = wanted ? text.toLowerCase().indexOf(wanted) : -1;
  return at < 0 ? text : [text.slice(0, at), html`<mark>${text.slice(at, at + wanted.length)}</mark>`, text.slice(at + wanted.length)];
}

/** This is no component, because Preact would move every component in the list when the first is dropped. @param {Line} line @param {string} wanted */
function logLine(line, wanted) {
  const colour = [...line.name].reduce((sum, letter) => sum + letter.charCodeAt(0), 0) % COLOURS;
  return html`<div key=${line.key} class=${line.stderr ? "stderr" : undefined}>
    <time title=${date(line.at / 1000)}>${clock(line.at / 1000)}</time>
    <a class="source-${colour}" tabindex="-1" href=${url`/tasks/${line.task}`}>${line.name}.${line.task.slice(0, 4)}</a>
    <span>${highlighted(line.text.replace(CONTROL_SEQUENCE, ""), wanted)}</span>
  </div>`;
}

/**
 * A log with its controls. Typing filters the lines on the page, and Enter searches the whole log on the server.
 * @param {{service: string, name: string, task?: string, picker?: unknown}} props
 */
export function Logs({ service, name, task = "", picker }) {
  const search = parameter("search");
  const [typed, setTyped] = useState(search);
  const [attempt, setAttempt] = useState(0);
  const path = url`services/${service}/logs?task=${task}&search=${search}`;
  const { lines: newest, notices, ended } = useLog(`${path}&follow=true&tail=${search ? "" : TAIL}`, attempt);
  // While the user reads, the page keeps these lines, however many new ones arrive.
  const [paused, pause] = useState(/** @type {Line[] | null} */ (null));
  useLayoutEffect(() => pause(null), [path, attempt]);
  const lines = paused ?? newest;
  const wanted = typed.toLowerCase();
  const shown = wanted ? lines.filter((line) => line.text.toLowerCase().includes(wanted)) : lines;
  const box = useRef();
  const wasAtEnd = useRef(true);
  const followedTo = useRef(0);
  const isAtEnd = () => box.current.scrollTop + box.current.clientHeight > box.current.scrollHeight - 40;
  const scrolled = () => {
    const atEnd = isAtEnd();
    if (atEnd !== wasAtEnd.current) pause(atEnd ? null : lines);
    wasAtEnd.current = atEnd;
  };
  // New lines can arrive between the user's scrolling and its event, and must not undo it.
  const hasScrolledUp = wasAtEnd.current && box.current?.scrollTop < followedTo.current && !isAtEnd();
  useLayoutEffect(() => {
    if (paused) return;
    if (hasScrolledUp) return scrolled();
    box.current.scrollTop = box.current.scrollHeight;
    followedTo.current = box.current.scrollTop;
    wasAtEnd.current = true;
  }, [lines, typed, paused]);
  const type = (/** @type {FieldEvent} */ { currentTarget: { value } }) => {
    setTyped(value);
    if (!value.includes(search)) setParameter("search", "");
  };
  const submit = (/** @type {Event} */ event) => {
    event.preventDefault();
    setParameter("search", typed);
  };
  const save = () => download(path, name).catch((error) => notify(messageOf(error), true));
  const scope = typed && typed !== search ? " among the recent ones. Press Enter to search the whole log" : "";
  return html`<div class="card">
    <form class="toolbar" role="search" onSubmit=${submit}>
      <input class="grow" type="search" placeholder="Search the log" aria-label="Search the log" value=${typed} onInput=${type} />
      ${picker}
      <label class="check"><input type="checkbox" checked=${!paused} onChange=${() => pause(paused ? null : lines)} />Follow</label>
      <button type="button" onClick=${save}>Download</button>
    </form>
    ${notices.length > 0 && html`<div class="notice warning"><div>${notices.map((notice) => html`<p>${prose(capitalized(notice))}</p>`)}</div>
      <button onClick=${() => setAttempt(attempt + 1)}>Retry</button></div>`}
    <div class="log" tabindex="0" role="log" aria-live="off" aria-label="Log" ref=${box} onScroll=${scrolled}>
      ${shown.map((line) => cached(line, wanted, () => logLine(line, wanted)))}
    </div>
    <p class="soft toolbar">${counted(shown.length, "line")}${scope}.${paused ? " Paused." : !ended && " Waiting for more …"}</p>
  </div>`;
}
