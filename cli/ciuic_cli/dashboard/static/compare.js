// The comparison of several runs: one metric of each in the same chart, and what distinguishes them.

import { listMetrics, renderChart, renderCurveOptions, showOverlay } from "./charts.js";
import { h } from "./dom.js";
import { MISSING, dateTime, isFromLog, number, stepText, t } from "./format.js";
import { request, requestOnce, requestSection } from "./requests.js";
import { getOption, setOptions, state } from "./state.js";
import { MAX_COMPARED, card, choices, empty, formatDevices, prose, statePill, table } from "./widgets.js";

/** These facts of a run get a column too if they differ. */
const FACTS = { devices: formatDevices, image: (run) => run.image, owner: (run) => run.owner };

/** A run that cannot be read must not hide the others. */
const keepError = (error) => (["notFound", "forbidden", "store"].includes(error.kind) ? { error } : Promise.reject(error));

const loadHistory = (path) => requestSection(...path, "history").then((history) => ({ path, run: history.run, history }));

/** An address may be older than the deletion of a job. It then stands for the newest deleted job of that name. */
async function loadDeleted([section, namespace, name], error) {
  if (section !== "jobs" || error.kind !== "notFound") throw error;
  const deleted = (await requestOnce("runs", namespace)).runs.find((run) => run.name === name);
  if (!deleted) throw error;
  return loadHistory(["runs", namespace, deleted.id]);
}

async function loadRun(path) {
  return { path, ...(await loadHistory(path).catch((error) => loadDeleted(path, error)).catch(keepError)) };
}

/** The address has paths of the form section/namespace/name. The cells of `columns` belong to the runs without an error. */
export async function loadComparison() {
  const paths = getOption("runs", "").split(",").map((run) => run.split("/"));
  const runs = await Promise.all(paths.filter((path) => path.length === 3 && ["jobs", "runs"].includes(path[0])).slice(0, MAX_COMPARED).map(loadRun));
  const readable = runs.filter(({ run }) => run).map(({ path }) => path);
  if (readable.length < 2) return { runs };
  const get = readable.some(([section]) => section === "runs") ? requestOnce : request;
  return { runs, ...(await get("differences", { runs: readable.map((path) => path.join("/")).join(",") }).catch(keepError)) };
}

/** Runs with the same name also get their namespace or, if that is the same too, the time of their creation. */
function labelRun({ path, run }, runs) {
  if (!run) return path.slice(1).join("/");
  const namesakes = runs.map((other) => other.run).filter((other) => other && other !== run && other.name === run.name);
  const name = namesakes.some((other) => other.namespace !== run.namespace) ? `${run.namespace}/${run.name}` : run.name;
  return namesakes.some((other) => other.namespace === run.namespace) ? `${name} (${dateTime(run.created)})` : name;
}

function renderSetting(name, cell) {
  if (!cell) return h("span.muted", t(name === "command" ? "builtInTrainer" : "compare.notSet"));
  const variant = cell.variant != null && h("span.muted", t("compare.variant", { letter: String.fromCharCode(65 + cell.variant) }));
  if (cell.text == null) return variant || h("span.muted", t("unknown"));
  return h("div.setting", h("code", cell.text), " ", variant);
}

/** Return the heading of each column in which the runs differ, and a function that renders the cell of a run. */
function listDifferences(runs, columns) {
  const settings = columns.map(({ name, cells }) => [name === "command" ? t("command") : name, (run) => renderSetting(name, cells[runs.indexOf(run)])]);
  const facts = Object.entries(FACTS).filter(([, read]) => new Set(runs.map(read).filter(Boolean)).size > 1);
  return [...settings, ...facts.map(([key, read]) => [t(key), (run) => h("div.setting", read(run) ?? MISSING)])];
}

function renderRow({ path, run, history, error }, label, index, metric, differences) {
  const link = h("a.name", { href: `#/${path.map(encodeURIComponent).join("/")}` }, label);
  const name = h("span.row.nowrap", h(`i.swatch.run-${index}`), link);
  if (error) return [name, h("span.alarm", { title: error.message }, t(`error.${error.kind}`)), null, null, ...differences.map(() => null)];
  const last = metric && history[metric.source].findLast((entry) => entry[metric.field] != null);
  const isNonfinite = metric?.field === "loss" && history.samples.findLast((sample) => sample.nonfinite)?.time > (last?.time ?? 0);
  return [
    name,
    statePill(run),
    h("span.figure", stepText(run)),
    isNonfinite ? h("span.alarm", "NaN") : h("span.figure", last ? [isFromLog(run, metric.field) && "~", (metric.format ?? number)(last[metric.field] / (metric.divisor ?? 1))] : MISSING),
    ...differences.map(([, render]) => render(run)),
  ];
}

function renderTable({ runs, columns, error }, lines, metric) {
  const differences = listDifferences(runs.flatMap(({ run }) => run ?? []), columns ?? []);
  const headings = [t("job"), t("state"), t("step"), t("compare.last"), ...differences.map(([heading]) => heading)];
  const messages = new Set([error, ...runs.map((entry) => entry.error)].flatMap((each) => each?.message ?? []));
  return h("div.card.flush.compared",
    table(headings, runs.map((entry, index) => renderRow(entry, lines[index].label, index, metric, differences))),
    columns?.length === 0 && h("p.footnote", t("compare.same")),
    [...messages].map((message) => h("p.footnote.message.alarm", prose(message))),
  );
}

export function renderComparison(data) {
  const { runs } = data;
  const metrics = listMetrics(runs.flatMap(({ history }) => history ?? []));
  const metric = metrics.find(({ id }) => id === getOption("metric")) ?? metrics[0];
  const axis = getOption("axis") === "elapsed" ? "elapsed" : "step";
  const lines = runs.map((entry) => ({ label: labelRun(entry, runs), history: entry.history }));
  const chart = metric && showOverlay(lines, metric, axis);
  const tools = chart && [
    h("select", { id: "metric", "aria-label": t("compare.metric"), onchange: ({ target }) => setOptions({ metric: target.value }) },
      metrics.map(({ id, title }) => h("option", { value: id, selected: id === metric.id }, title)),
    ),
    renderCurveOptions(),
    choices(t("axis"), ["step", "elapsed"].map((name) => [name, t(name)]), axis, (name) => setOptions({ axis: name }, { zoom: null })),
  ];
  const legend = lines.map(({ label }, index) =>
    h("span", h(`i.swatch.run-${index}`), label, h("span.figure.reading", { id: `reading-${index}`, "data-external": true })),
  );
  return [
    h("div.heading", h("h1", t("compare.title", { count: runs.length }))),
    chart
      ? card(t("curves"), tools, renderChart(chart), h("div.legend", legend, h("span.hint", t(state.zoom ? "curves.zoomed" : "curves.hint"))))
      : h("div.card", runs.length ? empty(t("curves.empty"), t("curves.scriptHelp")) : empty(t("compare.help"))),
    runs.length > 0 && renderTable(data, lines, metric),
  ];
}
