// Translates texts and formats numbers. A missing value is shown as a dash.

import { state } from "./state.js";
import { LOCAL_TEXTS, TEXTS } from "./texts.js";

export const MISSING = "–";
const locale = () => (state.language === "zh" ? "zh-CN" : "en-US");
const optional = (format) => (value) => (value == null ? MISSING : format(value));

/** Return a text in the current language. A value that a newer operator introduced is shown untranslated. */
export function t(key, values = {}) {
  const texts = (state.isLocal && LOCAL_TEXTS[key]) || TEXTS[key];
  const text = texts?.[state.language === "zh" ? 1 : 0] ?? key.split(".").pop();
  return text
    .replace(/\{(\w+)\}/g, (_, name) => values[name])
    .replace(/\(s\)/g, () => (String(values.count) === "1" ? "" : "s"));
}

export const explain = (reason) => state.reasons[reason]?.cause[state.language] ?? "";
export const toSeconds = (time) => (typeof time === "string" ? Date.parse(time) / 1000 : time);
export const integer = optional((value) => Math.round(value).toLocaleString("en-US"));
export const percent = optional((ratio) => `${(100 * ratio).toFixed(1)}%`);
export const gibibytes = optional((bytes) => `${(bytes / 2 ** 30).toFixed(1)} GiB`);

export const number = optional((value) => {
  const size = Math.abs(value);
  if (size >= 1e12 || (size > 0 && size < 0.01)) return Number(value.toPrecision(3)).toExponential();
  if (size >= 1e4) return value.toLocaleString("en-US", { notation: "compact", maximumSignificantDigits: 4 });
  return value.toLocaleString("en-US", { maximumSignificantDigits: 4 });
});

/** Return whether a job's "step" or "loss" was only read from its log. */
export const isFromLog = (job, figure) => Boolean(job.from_log?.some((name) => name.toLowerCase() === figure));

/** Return a job's step, with a leading "~" if it is approximate. */
export function stepText(job) {
  if (!job.step && !job.total_steps) return MISSING;
  return (job.approximate_step || isFromLog(job, "step") ? "~" : "") + integer(job.step);
}

/** Return a job's loss with the digits of its status, and a leading "~" if it is approximate. */
export function lossText(job) {
  if (job.loss == null) return MISSING;
  return (isFromLog(job, "loss") ? "~" : "") + job.loss;
}

export const duration = optional((value) => {
  const seconds = Math.max(0, value);
  if (seconds < 10) return t("unit.s", { n: Number(seconds.toFixed(1)) });
  const total = Math.round(seconds);
  for (const [size, unit, smallSize, smallUnit] of [[86400, "d", 3600, "h"], [3600, "h", 60, "m"], [60, "m", 1, "s"]]) {
    if (total < size) continue;
    const rest = Math.floor((total % size) / smallSize);
    return t(`unit.${unit}`, { n: Math.floor(total / size) }) + (rest ? ` ${t(`unit.${smallUnit}`, { n: rest })}` : "");
  }
  return t("unit.s", { n: total });
});

export const age = (time) => Math.round(Date.now() / 1000 - toSeconds(time));
export const ago = optional((time) => t("ago", { time: duration(age(time)) }));

export function formatTime(time, options) {
  return new Date(1000 * toSeconds(time)).toLocaleString(locale(), { hourCycle: "h23", ...options });
}

export const dateTime = optional((time) =>
  formatTime(time, { month: "short", day: "numeric", hour: "2-digit", minute: "2-digit", second: "2-digit" }),
);

/** Format sorted integers as ranges, such as "0–2, 5". */
export function ranges(numbers, limit = 8) {
  const runs = [];
  for (const value of numbers) {
    if (runs.length && runs.at(-1)[1] === value - 1) runs.at(-1)[1] = value;
    else runs.push([value, value]);
  }
  const shown = runs.slice(0, limit).map(([first, last]) => (first === last ? first : `${first}–${last}`));
  return shown.join(", ") + (runs.length > limit ? ", …" : "");
}
