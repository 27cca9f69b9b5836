// Graphs of the last hour's CPU, memory and network usage.
import { url } from "/core/api.js";
import { bytes, clock, cpu, duration } from "/core/format.js";
import { html, useState } from "/core/preact.js";
import { empty, pending, usePolled } from "/parts/basics.js";

/** @typedef {[at: number, nanoCpus: number, memory: number, received: number, sent: number]} Sample */
/** @typedef {{title: string, series: {label: string, column: number}[], format: (value: number) => string, least: number}} Metric */

const HOUR = 3600;
/** The time axis has the shortest of these lengths that holds all samples. */
const SPANS = [600, 1800, HOUR];
const POLL_SECONDS = 10;

/** `least` is the smallest top of the scale, so that noise looks flat. Doubling it gives round numbers. @type {Metric[]} */
const METRICS = [
  { title: "CPU", series: [{ label: "", column: 1 }], format: cpu, least: 6.25e7 },
  { title: "Memory", series: [{ label: "", column: 2 }], format: bytes, least: 2 ** 20 },
  { title: "Network", series: [{ label: "in", column: 3 }, { label: "out", column: 4 }], format: (rate) => `${bytes(rate)}/s`, least: 1024 },
];

/** Splits samples where measurements are missing, so that no line bridges an outage. @param {Sample[]} samples */
function contiguous(samples) {
  const step = Math.min(...samples.slice(1).map((sample, at) => sample[0] - samples[at][0]));
  /** @type {Sample[][]} */
  const runs = [];
  samples.forEach((sample, at) => {
    if (at === 0 || sample[0] - samples[at - 1][0] > 2.5 * step) runs.push([]);
    runs[runs.length - 1].push(sample);
  });
  return runs;
}

/**
 * One graph. `cursor` is the sample under the pointer, which all graphs share.
 * @param {{metric: Metric, samples: Sample[], end: number, span: number, cursor?: Sample, point: (at: number) => void}} props
 */
function Chart({ metric, samples, end, span, cursor, point }) {
  const { title, series, format, least } = metric;
  const peak = Math.max(least, ...samples.flatMap((sample) => series.map(({ column }) => sample[column])));
  const top = least * 2 ** Math.ceil(Math.log2(peak / least));
  const x = (/** @type {Sample} */ sample) => (100 * (1 - (end - sample[0]) / span)).toFixed(2);
  const shown = cursor ?? samples.at(-1);
  const paths = series.map(({ column }, index) => contiguous(samples).map((run) => {
    const line = run.map((sample) => `${x(sample)} ${(100 - (100 * sample[column]) / top).toFixed(1)}`).join("L");
    return html`<g class="series-${index}"><path class="area" d="M${x(run[0])} 100L${line}V100Z" /><path class="line" d="M${line}h0" /></g>`;
  }));
  const hover = (/** @type {PointerEvent & {currentTarget: Element}} */ event) => {
    const box = event.currentTarget.getBoundingClientRect();
    point(end - span * (1 - (event.clientX - box.left) / box.width));
  };
  const step = (/** @type {KeyboardEvent} */ event) => {
    const by = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
    const next = by && shown && samples[samples.indexOf(shown) + by];
    if (next) point(next[0]);
  };
  return html`<figure class="card chart" data-samples=${samples.length}>
    <figcaption><h2>${title}</h2>${shown && series.map(({ label, column }, index) => html`
      <span class="series-${index}">${label && html`<small>${label}</small>`} <b>${format(shown[column])}</b></span>`)}</figcaption>
    <div class="plot" tabindex="0" role="img" aria-label="${title} in the last hour" onKeyDown=${step}
      onPointerMove=${hover} onPointerLeave=${() => point(0)} onBlur=${() => point(0)}>
      ${shown ? html`<small>${format(top)}</small>` : pending({})}
      <svg viewBox="0 0 100 100" preserveAspectRatio="none">${paths}${cursor && html`<path class="cursor" d="M${x(cursor)} 0V100" />`}</svg>
    </div>
    <div class="axis"><small>${duration(span)} ago</small><small>${cursor && clock(cursor[0])}</small><small>now</small></div>
  </figure>`;
}

/** The three graphs of a node, service or task. @param {{section: string, id: string}} props */
export function Usage({ section, id }) {
  /** @type {import("/parts/basics.js").Polled<{samples: Sample[], missing: string[]}>} */
  const { data, error } = usePolled(url`usage/${section}/${id}`, POLL_SECONDS);
  const [pointed, point] = useState(0);
  const end = Math.max(Date.now() / 1000, data?.samples.at(-1)?.[0] ?? 0);
  const samples = data?.samples.filter(([at]) => at >= end - HOUR) ?? [];
  const span = SPANS.find((length) => samples[0]?.[0] >= end - length) ?? HOUR;
  const cursor = pointed ? samples.toSorted((a, b) => Math.abs(a[0] - pointed) - Math.abs(b[0] - pointed))[0] : undefined;
  const missing = data?.missing.length ? `No measurements from ${data.missing.join(", ")}.` : "";
  if ((data || error) && !samples.length) return html`<div class="card">${empty(error || missing || "No measurements in the last hour.")}</div>`;
  return html`<div>
    <div class="charts">${METRICS.map((metric) => html`<${Chart} ...${{ metric, samples, end, span, cursor, point }} />`)}</div>
    ${section === "nodes" && html`<p class="soft footnote">Usage of the whole host, including processes outside containers.</p>`}
    ${missing && html`<p class="soft footnote">${missing}</p>`}
  </div>`;
}
