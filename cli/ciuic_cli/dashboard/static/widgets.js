// Elements that several pages use.

import { h } from "./dom.js";
import { MISSING, ago, dateTime, duration, integer, stepText, t } from "./format.js";
import { state, update } from "./state.js";

const STATE_TONES = { Running: "good", Complete: "neutral", Failed: "bad", Restarting: "warn", Pending: "info", Starting: "info" };
export const MAX_COMPARED = 8;
export const OUTCOME_TONES = { stalled: "bad", fatal: "bad", recovering: "warn", recovered: "good", resumed: "good", interrupted: "neutral", unfinished: "bad" };

export const jobLink = (job, ...rest) => `#/${["jobs", job.namespace, job.name, ...rest].map(encodeURIComponent).join("/")}`;
export const pageLink = (...rest) => `#/${[state.route.section, state.route.namespace, state.route.name, ...rest].map(encodeURIComponent).join("/")}`;
export const isStalled = (job) => job.reason === "NoProgress";
export const isActive = (job) => !["Complete", "Failed", "Suspended"].includes(job.state);
export const jobTone = (job) => (isStalled(job) || job.is_blocked ? "bad" : (STATE_TONES[job.state] ?? "neutral"));
export const listWarnings = (job) => job.other_warnings;
export const pill = (tone, text) => h(`span.pill.${tone}`, text);
export const statePill = (job) => pill(jobTone(job), t(`state.${isStalled(job) ? "Stalled" : job.is_blocked ? "Blocked" : (job.state ?? "Unknown")}`));
export const empty = (title, ...details) => h("div.empty", h("strong", title), details.map((detail) => h("div", typeof detail === "string" ? prose(detail) : detail)));
export const sum = (values) => values.reduce((total, value) => total + value, 0);

/** A message, with the parts between backticks as code. All parts become text nodes. */
export function prose(message) {
  return (message || "").split(/(?<![\w`])`([^`\n]+)`(?![\w`])/).map((part, index) => (index % 2 ? h("code", part) : part));
}

export function card(title, tools, ...children) {
  return h("section.card", h("header", h("h2", title), tools && h("div.tools", tools)), children);
}

export function stat(label, value, note) {
  return h("div.stat", h("dt", label), h("dd", h("div.value", value), h("div.note", note)));
}

/** Each cell has its heading as a label, for narrow pages that show a row as a block. */
export function table(headings, rows) {
  const head = h("thead", h("tr", headings.map((heading) => h("th", { scope: "col" }, heading))));
  const renderRow = (row) => h("tr", row.map((cell, index) => h("td", { "data-label": headings[index] }, cell ?? MISSING)));
  return h("div.scroll", h("table", head, h("tbody", rows.map(renderRow))));
}

export function progressBar(job) {
  const ratio = Math.min(1, job.step / job.total_steps);
  return h("div.meter", { "aria-hidden": "true" }, h(`div.${jobTone(job)}`, { style: `width: ${100 * ratio}%` }));
}

/** A bar that is divided in proportion to the seconds of its parts. Each part is [color index, label, seconds]. */
export function stackedBar(parts) {
  const total = sum(parts.map(([, , seconds]) => seconds));
  const segments = parts.map(([color, label, seconds]) =>
    seconds > 0 && h(`div.series-${color}`, { title: `${label}: ${duration(seconds)}`, style: `flex: ${(100 * seconds) / total}` }),
  );
  const rows = parts.map(([color, label, seconds]) =>
    h("li", h(`i.swatch.series-${color}`), h("span.grow", label), h("span.figure", duration(seconds))),
  );
  return [h("div.stacked", { "aria-hidden": "true" }, segments), h("ul.breakdown", rows)];
}

export function choices(label, options, selected, select) {
  const buttons = options.map(([value, text]) =>
    h("button", { "aria-pressed": String(value === selected), onclick: () => select(value) }, text),
  );
  return h("div.choices", { role: "group", "aria-label": label }, buttons);
}

export function formatDevices({ accelerator, ranks }) {
  const kind = { nvidia: "gpu", cpu: "cpu" }[accelerator] ?? "other";
  return t(`devices.${kind}`, { count: integer(ranks), accelerator });
}

/** Quote a word as a shell needs it, so that the limits of each argument are visible. */
function quote(word) {
  if (/^[^\s'"`$;&|<>()\\]+$/.test(word)) return word;
  return word.includes("'") && !/["`$\\]/.test(word) ? `"${word}"` : `'${word.replaceAll("'", "'\\''")}'`;
}

export const formatCommand = (run) => run.command.map(quote).join(" ");

/** Links to the jobs whose results a job still waits for, or null if there are none. */
export function renderAwaitedJobs(job) {
  const names = (job.earlier_jobs ?? []).filter(({ outcome }) => outcome === "Pending").map(({ name }) => name);
  if (job.state !== "Pending" || !names.length) return null;
  return h("div", t("awaitedJobs"), names.map((name, index) => [index > 0 && ", ", h("a", { href: jobLink({ ...job, name }) }, name)]));
}

/** What a job or an archived run executes, who submitted it and when. */
export function renderRunFacts(run, resultsUri) {
  const fact = (label, value) => h("div", h("dt", label), h("dd", value ?? MISSING));
  return h("dl.facts",
    fact(t("command"), run.command.length ? h("code.wrap", { tabindex: 0 }, formatCommand(run)) : t("builtInTrainer")),
    fact(t("image"), run.image),
    fact(t("devices"), formatDevices(run)),
    fact(h("abbr", { title: t("owner.help") }, t("owner")), run.owner),
    fact(t("created"), h("span", { title: dateTime(run.created) }, ago(run.created))),
    resultsUri && fact(t("results"), h("code.wrap", { tabindex: 0 }, resultsUri)),
  );
}

export function command(text) {
  const copy = () => navigator.clipboard.writeText(text).then(() => update({ copied: text }));
  const words = text.split(" ").map((word) => [h("span", word), " "]); // Lines must not break at a hyphen.
  return h("div.command", h("code", words), h("button", { onclick: copy }, t(state.copied === text ? "copied" : "copy")));
}

/** The remedy of a problem. A specific one exists only in English, so other languages get the general one first. */
export function formatRemedy({ reason, remedy }) {
  const general = state.reasons[reason]?.remedy;
  if (!remedy || !general || state.language === "en") return remedy;
  return remedy === general.en ? general[state.language] : `${general[state.language]} ${remedy}`;
}

/** The job's summary has snake_case names, but an incident has those of the API. */
export function formatResume(resume) {
  return resume.is_data_compared || resume.isDataCompared ? t("verifiedWithData") : t(`resume.${resume.outcome}`);
}

export const formatStep = (job) => (job.approximate_step ? h("abbr", { title: t("approximateStep") }, stepText(job)) : stepText(job));

/** What a job does whose problem was seen only on the pods that it has released. */
export const formatRetry = (job) => (job.retry_time ? t("released", { time: dateTime(job.retry_time) }) : job.message);

export const suggestion = (step) => step?.command && command(step.command);

export function formatLocation({ rank, slot, node }) {
  const process = rank != null ? `Rank ${rank}` : slot != null && t("slot", { slot: integer(slot) });
  return [process, node].filter(Boolean).join(" · ");
}

export function recordsNotice(message) {
  return message && h("div.banner.warn", h("div", h("strong", t("records.forbidden")), h("p.message", prose(message))));
}
