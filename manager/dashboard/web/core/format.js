// Numbers and times as text. Times are seconds since the Unix epoch.

/** @param {number} count @param {string} noun */
export const counted = (count, noun) => `${count.toLocaleString("en")} ${noun}${count === 1 ? "" : "s"}`;

/** @param {string} text */
export const capitalized = (text) => text.charAt(0).toUpperCase() + text.slice(1);

/** Rounds to three significant digits. @param {number} value */
export const rounded = (value) => String(value >= 100 ? Math.round(value) : Number(value.toPrecision(3)));

/** @param {number} count */
export function bytes(count) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  const power = Math.min(units.length - 1, Math.floor(Math.log2(Math.max(1, count)) / 10));
  return `${rounded(count / 1024 ** power)} ${units[power]}`;
}

/** Formats CPU use as `docker stats` does, where 100% is one core. @param {number} nanoCpus */
export const cpu = (nanoCpus) => `${rounded(Math.round(nanoCpus / 1e5) / 100)}%`;

/** @param {number} seconds */
export function duration(seconds) {
  const whole = Math.max(0, Math.round(seconds));
  if (whole < 120) return `${whole} s`;
  if (whole < 7200) return `${Math.floor(whole / 60)} min`;
  return whole < 172800 ? `${Math.floor(whole / 3600)} h` : `${Math.floor(whole / 86400)} days`;
}

const CLOCK = new Intl.DateTimeFormat([], { timeStyle: "medium", hourCycle: "h23" });
const DATE = new Intl.DateTimeFormat([], { dateStyle: "medium", timeStyle: "medium", hourCycle: "h23" });

/** @param {number} at */
export const clock = (at) => CLOCK.format(at * 1000);

/** @param {number} at */
export const date = (at) => DATE.format(at * 1000);

/** Formats a time as "5 min ago" or "in 5 min". @param {number} at */
export function relative(at) {
  const past = Date.now() / 1000 - at;
  return past < -1 ? `in ${duration(-past)}` : `${duration(past)} ago`;
}
