// The page of a cluster. What it shows comes over one stream; what people do goes to the manager as the command's requests do.
import { html, render, useEffect, useRef, useState } from "/vendor/preact.js";

const SECTIONS = ["about", "findings", "networks", "nodes", "services", "tasks"];
// With more tasks than this a node shows them as small squares.
const NAMED_MAX = 24;

// The link that logs in leaves the session's secret behind the #. It is kept for this page's port only, as no cookie is.
if (location.hash.length > 1) {
  localStorage.session = location.hash.slice(1);
  history.replaceState(null, "", "/");
}
const session = localStorage.session ?? "";

const cluster = Object.fromEntries(SECTIONS.map((section) => [section, new Map()]));
let connected = false;
let trouble = "";
let show = () => {};
// The open confirmation: { title, effects, verb, resolve }.
let question = null;

// --- What comes ----------------------------------------------------------------

function take(message) {
  for (const section of SECTIONS) {
    if (message.whole) cluster[section].clear();
    for (const [id, value] of Object.entries(message[section] ?? {})) {
      if (value === null) cluster[section].delete(id);
      else cluster[section].set(id, { id, ...value });
    }
  }
}

function follow() {
  const stream = new EventSource(`/api/live?session=${session}`);
  stream.onmessage = ({ data }) => {
    connected = true;
    trouble = "";
    take(JSON.parse(data));
    requestAnimationFrame(show);
  };
  stream.onerror = async () => {
    connected = false;
    const answer = await fetch("/api/events", { headers: { "x-swarm": session } }).catch(() => null);
    // It may be there again by now.
    if (connected) return;
    trouble = answer && !answer.ok ? (await answer.json()).message : "Cannot connect to the manager. Retrying …";
    // The browser tries again by itself, unless it was refused.
    if (stream.readyState === EventSource.CLOSED && answer?.status !== 401) setTimeout(follow, 2000);
    show();
  };
}

async function ask(path, options = {}) {
  const answer = await fetch(`/api/${path}`, { ...options, headers: { "x-swarm": session } });
  if (!answer.ok) throw new Error((await answer.json().catch(() => ({}))).message ?? `status ${answer.status}`);
  return answer;
}

const act = (path, body) => ask(path, { method: "POST", body });
const byName = (a, b) => a.name.localeCompare(b.name, undefined, { numeric: true });
const all = (section) => [...cluster[section].values()];
const mood = (task) => (task.well ? "good" : task.waits ? "wait" : "bad");
const serviceMood = (service) => (!service.trouble ? "good" : service.waits || service.running >= service.wanted ? "wait" : "bad");

function ago(seconds) {
  const past = Math.max(0, Math.round(Date.now() / 1000 - seconds));
  if (past < 120) return `${past} s`;
  if (past < 7200) return `${Math.floor(past / 60)} min`;
  return past < 172800 ? `${Math.floor(past / 3600)} h` : `${Math.floor(past / 86400)} days`;
}

// Resolves to whether the user confirms.
function confirmed(content) {
  return new Promise((resolve) => { question = { ...content, resolve }; show(); });
}

// Runs a request, after a confirmation if one is given. Its buttons are disabled meanwhile, and an error is shown.
function useAction(say) {
  const [busy, setBusy] = useState(false);
  const run = async (work, confirmation) => {
    if (confirmation && !(await confirmed(confirmation))) return;
    setBusy(true);
    try { await work(); say(""); } catch (error) { say(error.message); }
    setBusy(false);
  };
  return [busy, run];
}

// --- Confirmations: every action that stops a task or ends autoscaling has one ---------

const counted = (count, noun) => `${count} ${noun}${count === 1 ? "" : "s"}`;
const LOST_FILES = "Files that a stopped task wrote outside a volume are lost.";
const replaces = (service) => `This stops and replaces its tasks (${service.running} running).`;

function scaleQuestion(service, replicas) {
  const stops = replicas < service.wanted;
  if (!stops && !service.range) return null;
  return { title: `Scale ${service.name} from ${service.wanted} to ${counted(replicas, "replica")}?`, verb: "Scale", effects: [
    service.range && `This ends autoscaling (${service.range} replicas): the service stays at ${replicas}.`,
    stops && (replicas === 0 ? "This stops its last task: the service becomes unavailable." : "This stops 1 task."),
    stops && LOST_FILES] };
}

const updateQuestion = (service, image) => ({ title: `Update ${service.name} to ${image}?`, verb: "Update", effects: [replaces(service), LOST_FILES] });
const restartQuestion = (service) => ({ title: `Restart the tasks of ${service.name}?`, verb: "Restart", effects: [replaces(service), LOST_FILES] });

const rollbackQuestion = (service) => ({ title: `Roll back ${service.name}?`, verb: "Roll back", effects: [
  `This restores the previous version, with the image ${service.previousImage}, and stops the tasks that do not match it (${service.running} running).`,
  LOST_FILES] });

function drainQuestion(node) {
  const names = all("tasks").filter((task) => task.node === node.id && task.runs).sort(byName).map((task) => task.name);
  const listed = names.slice(0, NAMED_MAX).join(", ") + (names.length > NAMED_MAX ? ", …" : "");
  return { title: `Drain ${node.name}?`, verb: "Drain", effects: [
    names.length ? `This stops its ${counted(names.length, "task")} (${listed}), and no new tasks are scheduled on it.` : "The node has no running tasks. No new tasks are scheduled on it.",
    "Replicas move one at a time, as with swarm node drain; one that fits on no other node keeps running. Tasks of global services and jobs stop immediately.",
    LOST_FILES] };
}

function Confirmation({ title, effects, verb, resolve }) {
  const dialog = useRef();
  useEffect(() => dialog.current.showModal(), []);
  const answer = (yes) => { question = null; show(); resolve(yes); };
  // Escape closes the dialog. Cancel comes first, so it has the focus.
  return html`<dialog ref=${dialog} role="alertdialog" aria-labelledby="question" aria-describedby="effects" onclose=${() => answer(false)}>
    <h2 id="question">${title}</h2>
    <div id="effects">${effects.filter(Boolean).map((effect) => html`<p key=${effect}>${effect}</p>`)}</div>
    <div class="row"><button onClick=${() => answer(false)}>Cancel</button><button class="bad" onClick=${() => answer(true)}>${verb}</button></div>
  </dialog>`;
}

// --- Parts of the page ------------------------------------------------------------

function Header({ filter, setFilter }) {
  const tasks = all("tasks");
  const running = tasks.filter((task) => task.runs).length;
  const errors = all("findings").filter((finding) => finding.error).length;
  const nodes = all("nodes");
  const up = nodes.filter((node) => node.up).length;
  const theme = () => {
    const dark = matchMedia("(prefers-color-scheme: dark)").matches;
    const now = document.documentElement.dataset.theme ?? (dark ? "dark" : "light");
    localStorage.theme = document.documentElement.dataset.theme = now === "dark" ? "light" : "dark";
  };
  return html`<header class="top">
    <h1>swarm</h1>
    <p class="headline" role="status">
      ${nodes.length === 0 ? "Loading the cluster …" : html`<b class=${errors ? "bad" : "good"}>${errors ? counted(errors, "error") : "Healthy"}</b>
      ${" · "}${up} of ${nodes.length} nodes · ${cluster.services.size} services · ${running} tasks running`}
    </p>
    <input type="search" placeholder="Search (press /)" aria-label="Search services, tasks and nodes" value=${filter} onInput=${(event) => setFilter(event.target.value)} />
    <button onClick=${theme} title="Toggle dark mode">◐</button>
  </header>`;
}

function Findings({ open }) {
  const findings = all("findings").sort((a, b) => b.error - a.error);
  if (!findings.length) return null;
  const target = ({ subject }) => {
    const [kind, name] = subject.split(" ");
    const section = { service: "services", node: "nodes", network: "networks" }[kind];
    const found = section && all(section).find((object) => object.name === name);
    return found && { section, id: found.id };
  };
  const cause = ({ subject, text }) => {
    const found = all("services").find((service) => subject === `service ${service.name}`);
    return found?.trouble ?? text;
  };
  return html`<section class="card" aria-labelledby="findings"><h2 id="findings">Problems</h2>
    <ul class="findings">${findings.map((finding) => html`<li key=${finding.id} class=${finding.error ? "error" : ""}>
      <h3>${target(finding) ? html`<button class="plain" onClick=${() => open(target(finding))}>${finding.subject}</button>` : finding.subject}</h3>
      <p>${cause(finding)}</p><p class="soft">${finding.advice}</p></li>`)}</ul></section>`;
}

function Nodes({ open, has }) {
  const tasks = new Map();
  for (const task of all("tasks").sort(byName)) {
    if (!tasks.has(task.node)) tasks.set(task.node, []);
    if (has(task)) tasks.get(task.node).push(task);
  }
  const tile = (task, small) => html`<button key=${task.id} class="tile ${mood(task)} ${small ? "small" : ""}" title="${task.name}: ${task.text || task.state}"
    aria-label="${task.name}, ${task.text || task.state}" onClick=${() => open({ section: "tasks", id: task.id })}>${task.name}</button>`;
  const tiles = (list) => html`<div class="tiles">${list.map((task) => tile(task, list.length > NAMED_MAX))}</div>`;
  const homeless = tasks.get("") ?? [];
  return html`<section class="card" aria-labelledby="nodes"><h2 id="nodes">Nodes and tasks</h2>
    <div class="nodes">${all("nodes").sort(byName).map((node) => html`<div key=${node.id} class="node ${node.up ? "" : "down"}">
      <h3><button class="plain" onClick=${() => open({ section: "nodes", id: node.id })}>${node.name}</button></h3>
      <p class="soft">${[node.up ? "" : "down", node.leader ? "leader" : node.manager ? "manager" : "", node.availability === "active" ? "" : node.availability,
        `${node.cpus} CPUs`, `${(node.memory / 2 ** 30).toFixed(0)} GiB`].filter(Boolean).join(" · ")}</p>
      ${tiles(tasks.get(node.id) ?? [])}</div>`)}
      ${homeless.length > 0 && html`<div class="node down"><h3>Unassigned tasks</h3>${tiles(homeless)}</div>`}
    </div></section>`;
}

function Service({ service, open, say }) {
  const [busy, run] = useAction(say);
  const scale = (by) => {
    const replicas = Math.max(0, service.wanted + by);
    run(() => act(`services/${service.id}/scale?replicas=${replicas}`), scaleQuestion(service, replicas));
  };
  return html`<div class="service">
    <h3><span class=${serviceMood(service)} aria-hidden="true">● </span><button class="plain" onClick=${() => open({ section: "services", id: service.id })}>${service.name}</button></h3>
    <div class="scale">${service.running} / ${service.wanted}
      ${service.mode === "replicated" && html`<button disabled=${busy || service.wanted === 0} aria-label="Scale down ${service.name}" onClick=${() => scale(-1)}>−</button>
      <button disabled=${busy} aria-label="Scale up ${service.name}" onClick=${() => scale(1)}>+</button>`}</div>
    <div class="more soft">${service.image} ${service.ports.join(" ")} ${service.range ? `· autoscaling ${service.range}` : ""} ${service.updating ? "· updating" : ""}</div>
    ${service.trouble && html`<div class="more ${serviceMood(service)}">${service.trouble}</div>`}</div>`;
}

function Networks({ open, has }) {
  const networks = all("networks").filter(has).sort(byName);
  if (!networks.length) return null;
  return html`<section class="card" aria-labelledby="networks"><h2 id="networks">Networks</h2>
    ${networks.map((network) => html`<div key=${network.id} class="service">
      <h3><button class="plain" onClick=${() => open({ section: "networks", id: network.id })}>${network.name}</button></h3>
      <div class="more soft">${network.subnets.join(", ")}</div></div>`)}</section>`;
}

function useEvery(seconds, read, parts) {
  useEffect(() => {
    let timer, gone = false;
    const again = async () => {
      // A page that nobody sees asks nothing.
      if (!document.hidden) await read().catch(() => {});
      if (!gone) timer = setTimeout(again, seconds * 1000);
    };
    again();
    return () => { gone = true; clearTimeout(timer); };
  }, parts);
}

function Talk({ open }) {
  const [calls, setCalls] = useState([]);
  useEvery(5, async () => setCalls(await (await ask("calls")).json()), []);
  const services = all("services").sort(byName).slice(0, 40);
  if (services.length < 2) return null;
  const place = new Map(services.map((service, at) => {
    const angle = (at / services.length) * 2 * Math.PI - Math.PI / 2;
    return [service.id, { x: 300 + 200 * Math.cos(angle), y: 170 + 130 * Math.sin(angle), service }];
  }));
  const lines = calls.filter((call) => place.has(call.from) && place.has(call.to));
  return html`<section class="card" aria-labelledby="talk"><h2 id="talk">Connections between services</h2>
    <svg class="talk" viewBox="0 0 600 340" role="img" aria-label=${lines.map((call) => `${place.get(call.from).service.name} to ${place.get(call.to).service.name}`).join(", ") || "no connections"}>
      <defs><marker id="to" viewBox="0 0 8 8" refX="14" refY="4" markerWidth="7" markerHeight="7" orient="auto"><path d="M0 0L8 4L0 8z" fill="currentColor" /></marker></defs>
      ${lines.map((call) => { const [a, b] = [place.get(call.from), place.get(call.to)];
        return html`<line key="${call.from} ${call.to}" x1=${a.x} y1=${a.y} x2=${b.x} y2=${b.y} stroke-width=${1 + Math.log2(1 + call.count)} marker-end="url(#to)"><title>${call.count} connections</title></line>`; })}
      ${[...place.values()].map(({ x, y, service }) => html`<g key=${service.id} onClick=${() => open({ section: "services", id: service.id })} style="cursor:pointer">
        <circle cx=${x} cy=${y} r="8" class=${serviceMood(service)} /><text x=${x} y=${y + (y > 170 ? 24 : -14)} text-anchor="middle">${service.name}</text></g>`)}
    </svg>
    <p class="soft">${lines.length ? lines.map((call) => `${place.get(call.from).service.name} → ${place.get(call.to).service.name} (${call.count})`).join(", ") : "No open connections between services."}</p></section>`;
}

function Events({ of }) {
  const [events, setEvents] = useState(null);
  const [trouble, setTrouble] = useState("");
  useEvery(5, async () => {
    try { setEvents(await (await ask(`events?ref=${encodeURIComponent(of ?? "")}`)).json()); setTrouble(""); } catch (error) { setTrouble(error.message); }
  }, [of]);
  const time = (event) => new Date(event.at * 1000).toLocaleTimeString([], { hour12: false });
  if (trouble) return html`<p class="soft">${trouble}</p>`;
  return html`<ul class="events" tabindex="0" aria-label="Events of the last hour">${events === null ? html`<li>…</li>` : events.length === 0 ? html`<li><span></span><span class="soft">No events in the last hour.</span></li>` : events.map((event, at) => html`<li key="${event.at} ${event.id} ${at}">
    <span class="soft">${time(event)}</span><span>${event.kind} <b>${event.name}</b> ${event.action}${event.node && ` on ${event.node}`}${event.detail && event.detail !== `on ${event.node}` ? `: ${event.detail}` : ""}</span></li>`)}</ul>`;
}

// --- One object, close up -------------------------------------------------------------

function Why({ section, id }) {
  const [told, setTold] = useState(null);
  useEvery(3, async () => setTold(await (await ask(`why/${section}/${encodeURIComponent(id)}`)).json()), [section, id]);
  if (!told) return html`<p class="soft">…</p>`;
  return html`<p class=${told.well ? "good" : "bad"}>${told.summary}</p>
    ${told.advice.map((advice) => html`<p key=${advice}>→ ${advice}</p>`)}
    <dl class="parts">${told.parts.map((part, at) => html`<dt key="t${at}" class=${part.well ? "" : "bad"}>${part.subject}</dt>
      <dd key="d${at}">${part.text}${part.lines.length > 0 && html`<pre>${part.lines.join("\n")}</pre>`}</dd>`)}</dl>`;
}

function Log({ task }) {
  const box = useRef();
  useEffect(() => {
    const end = new AbortController();
    (async () => {
      const reader = (await ask(`tasks/${task}/log`, { signal: end.signal })).body.pipeThrough(new TextDecoderStream()).getReader();
      for (;;) {
        const { done, value } = await reader.read();
        if (done || !box.current) return;
        const last = box.current.scrollTop + box.current.clientHeight > box.current.scrollHeight - 30;
        // What is longer is in `swarm service logs`.
        box.current.textContent = (box.current.textContent + value).slice(-400000);
        if (last) box.current.scrollTop = box.current.scrollHeight;
      }
    })().catch((error) => { if (box.current && !end.signal.aborted) box.current.textContent += `[${error.message}]\n`; });
    return () => end.abort();
  }, [task]);
  return html`<pre class="log" tabindex="0" aria-label="Log" ref=${box}></pre>`;
}

function Screen({ task }) {
  const box = useRef();
  useEffect(() => {
    const end = new AbortController();
    let screen;
    (async () => {
      if (!document.getElementById("xterm")) {
        const style = Object.assign(document.createElement("link"), { id: "xterm", rel: "stylesheet", href: "/vendor/xterm.css" });
        document.head.append(style);
      }
      const { Terminal } = await import("/vendor/xterm.js");
      const size = () => [Math.max(12, Math.floor(box.current.clientHeight / 18)), Math.max(40, Math.floor((box.current.clientWidth - 12) / 8))];
      const [rows, columns] = size();
      screen = new Terminal({ rows, cols: columns, fontSize: 13, cursorBlink: true });
      screen.open(box.current);
      screen.focus();
      const name = crypto.randomUUID();
      // In order: each waits for the one before.
      let sent = Promise.resolve(), typed = "";
      screen.onData((keys) => {
        typed += keys;
        sent = sent.then(async () => { const now = typed; typed = ""; if (now) await act(`terminals/${name}/keys`, now); }).catch(() => {});
      });
      addEventListener("resize", () => {
        const [rows, columns] = size();
        screen.resize(columns, rows);
        act(`terminals/${name}/size?rows=${rows}&columns=${columns}`).catch(() => {});
      }, { signal: end.signal });
      const answer = await ask(`tasks/${task}/terminal/${name}?rows=${rows}&columns=${columns}`, { method: "POST", signal: end.signal });
      const reader = answer.body.getReader();
      for (let piece = await reader.read(); !piece.done; piece = await reader.read()) screen.write(piece.value);
    })().catch((error) => { if (!end.signal.aborted) screen?.write(`\r\n[${error.message}]\r\n`); });
    return () => { end.abort(); screen?.dispose(); };
  }, [task]);
  return html`<div class="screen" ref=${box}></div>`;
}

function ServiceActions({ service, say }) {
  const [busy, run] = useAction(say);
  const [image, setImage] = useState(service.image);
  const post = (what, confirmation) => () => run(() => act(`services/${service.id}/${what}`), confirmation(service));
  const update = (event) => { event.preventDefault(); run(() => act(`services/${service.id}/update?image=${encodeURIComponent(image)}`), updateQuestion(service, image)); };
  return html`<form class="row" onSubmit=${update}><input class="grow" aria-label="Image" value=${image} onInput=${(event) => setImage(event.target.value)} />
    <button disabled=${busy || image === service.image}>Update</button><button type="button" disabled=${busy || service.previousImage === null} onClick=${post("rollback", rollbackQuestion)}>Roll back</button>
    <button type="button" disabled=${busy} onClick=${post("restart", restartQuestion)}>Restart tasks</button></form>`;
}

function NodeActions({ node, say }) {
  const [busy, run] = useAction(say);
  const wishes = { active: "Active", pause: "Pause (no new tasks)", drain: "Drain" };
  return html`<div class="row">${Object.entries(wishes).map(([wish, text]) => html`<button key=${wish} disabled=${busy} aria-pressed=${node.availability === wish}
    onClick=${() => run(() => act(`nodes/${node.id}/availability?to=${wish}`), wish === "drain" && drainQuestion(node))}>${text}</button>`)}</div>`;
}

function CloseUp({ what, open, close, say }) {
  const { section, id, view = "why" } = what;
  const object = cluster[section].get(id);
  const title = useRef();
  useEffect(() => title.current?.focus(), [section, id]);
  const tab = (name, text) => html`<button aria-pressed=${view === name} onClick=${() => open({ section, id, view: name })}>${text}</button>`;
  const tasks = all("tasks").filter((task) => (section === "services" ? task.service : task.node) === id).sort(byName);
  return html`<aside role="dialog" aria-labelledby="title">
    <div class="row"><h2 id="title" class="grow" tabindex="-1" ref=${title}>${object?.name ?? "Removed"}</h2><button onClick=${close} aria-label="Close">✕</button></div>
    ${section === "tasks" && html`<div class="row">${tab("why", "Diagnostics")}${tab("log", "Log")}${tab("terminal", "Terminal")}
      ${object && html`<button class="plain" onClick=${() => open({ section: "services", id: object.service })}>View service</button>`}</div>`}
    ${section === "services" && object && html`<${ServiceActions} key=${id} service=${object} say=${say} />`}
    ${section === "nodes" && object && html`<${NodeActions} node=${object} say=${say} />`}
    ${view === "log" ? html`<${Log} key=${id} task=${id} />` : view === "terminal" ? html`<${Screen} key=${id} task=${id} />` : html`<${Why} key=${id} section=${section} id=${id} />`}
    ${view === "why" && section !== "tasks" && tasks.length > 0 && html`<div class="tiles">${tasks.map((task) => html`<button key=${task.id} class="tile ${mood(task)}" onClick=${() => open({ section: "tasks", id: task.id })}>${task.name}</button>`)}</div>`}
    ${view === "why" && html`<h3>Events (last hour)</h3><${Events} of=${section === "tasks" ? id : object?.name ?? id} />`}
  </aside>`;
}

function App() {
  const [, tick] = useState(0);
  const [what, setWhat] = useState(null);
  const [filter, setFilter] = useState("");
  const [said, say] = useState("");
  show = () => tick((count) => count + 1);
  useEffect(() => {
    const keys = (event) => {
      if (question) return;
      if (event.key === "Escape" && !event.target.closest?.(".screen")) setWhat(null);
      if (event.key === "/" && !/INPUT|TEXTAREA/.test(event.target.tagName)) { event.preventDefault(); document.querySelector("input[type=search]")?.focus(); }
    };
    addEventListener("keydown", keys);
    return () => removeEventListener("keydown", keys);
  }, []);
  const word = filter.trim().toLowerCase();
  const has = (object) => object.name.toLowerCase().includes(word);
  const services = all("services").filter((service) => has(service) || service.image.includes(word)).sort(byName);
  const outdated = cluster.about.get("")?.outdated;
  return html`<${Header} filter=${filter} setFilter=${setFilter} />
    ${(trouble || outdated) && html`<p class="notice" role="alert">${trouble || outdated}</p>`}
    ${said && html`<p class="notice" role="alert">${said} <button onClick=${() => say("")}>OK</button></p>`}
    ${cluster.nodes.size > 0 && html`<main>
      <${Findings} open=${setWhat} />
      <${Nodes} open=${setWhat} has=${has} />
      <div class="two">
        <section class="card" aria-labelledby="services"><h2 id="services">Services</h2>${services.length ? services.map((service) => html`<${Service} key=${service.id} service=${service} open=${setWhat} say=${say} />`) : html`<p class="soft">${word ? "No matching services." : "No services. Create one with: swarm service create --name web nginx"}</p>`}</section>
        <div class="two" style="grid-template-columns:1fr;align-content:start"><${Talk} open=${setWhat} />
          <${Networks} open=${setWhat} has=${has} />
          <section class="card" aria-labelledby="events"><h2 id="events">Events (last hour)</h2><${Events} /></section></div>
      </div></main>`}
    ${what && html`<${CloseUp} what=${what} open=${setWhat} close=${() => setWhat(null)} say=${say} />`}
    ${question && html`<${Confirmation} ...${question} />`}`;
}

if (localStorage.theme) document.documentElement.dataset.theme = localStorage.theme;
const root = document.getElementById("app");
root.replaceChildren();
render(html`<${App} />`, root);
follow();
