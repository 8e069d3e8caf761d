// The curves of one run, or one curve of several runs. Pages render placeholders, and `syncCharts` keeps a uPlot instance in each of them.

import { h } from "./dom.js";
import { dateTime, duration, formatTime, gibibytes, integer, number, t } from "./format.js";
import { getOption, setOptions, state, update } from "./state.js";
import { card, choices, empty, isActive, sum } from "./widgets.js";

const RANGE_SECONDS = { all: Infinity, day: 86400, hour: 3600, minutes: 600 };
const ELAPSED_TICK_SECONDS = [0.1, 1, 5, 15, 30, 60, 120, 300, 600, 1800, 3600, 10800, 21600, 43200, 86400, 604800, 2592000, 31536000];
const MIN_MARK_PIXELS = 8;
const MAX_SMOOTHING = 0.99;
const FAINT_ALPHA = "48";
const NAMED_PREFIX = "values.";
const CHARTS = [
  { id: "loss", source: "samples", series: [{ field: "loss" }, { field: "max_loss", label: "peak", faint: true }, { field: "eval_loss", label: "evalLoss", sparse: true }] },
  { id: "learningRate", source: "samples", zero: true, series: [{ field: "learning_rate" }] },
  { id: "gradientNorm", source: "samples", zero: true, series: [{ field: "gradient_norm" }, { field: "max_gradient_norm", label: "peak", faint: true }] },
  { id: "tokensPerSecond", source: "samples", zero: true, series: [{ field: "tokens_per_second" }] },
  { id: "stepRate", source: "samples", zero: true, series: [{ field: "steps_per_second" }] },
  { id: "gpuBusy", source: "gpus", zero: true, series: [{ field: "mean_busy_percent" }, { field: "min_busy_percent", label: "lowest", faint: true }] },
  { id: "gpuMemory", source: "gpus", zero: true, divisor: 2 ** 30, format: (value) => gibibytes(value * 2 ** 30), series: [{ field: "max_used_bytes" }] },
  { id: "gpuTemperature", source: "gpus", series: [{ field: "max_temperature_celsius" }] },
  { id: "gpuPower", source: "gpus", zero: true, series: [{ field: "total_power_watts" }] },
];

const plots = new Map();
let model = null;
const color = (name) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`).trim();

const isLogScale = () => getOption("scale") === "log";
const getSmoothing = () => Math.min(MAX_SMOOTHING, Math.max(0, Number(getOption("smoothing")) || 0));

/** Return the standard charts, with one chart for each metric that a script has named after the first of them. */
function listCharts(histories) {
  const fields = new Set(histories.flatMap(({ samples }) => samples.flatMap((sample) => Object.keys(sample).filter((key) => key.startsWith(NAMED_PREFIX)))));
  const named = [...fields].sort().map((field) => ({ id: field, title: field.slice(NAMED_PREFIX.length), source: "samples", series: [{ field, irregular: true }] }));
  const [loss, ...others] = CHARTS.map((chart) => ({ ...chart, title: t(chart.id) }));
  return [loss, ...named, ...others];
}

/** Return the metrics that at least one of the histories has. */
export function listMetrics(histories) {
  const metrics = listCharts(histories).flatMap((chart) => chart.series.filter(({ faint }) => !faint).map(({ field, label }) =>
    ({ ...chart, field, id: label ?? chart.id, title: label ? t(label) : chart.title }),
  ));
  return metrics.filter(({ source, field }) => histories.some((history) => history[source].some((entry) => entry[field] != null)));
}

/** Return an exponential moving average. It is normalized by its total weight, so it does not start at zero. */
export function smooth(values, weight) {
  let [total, totalWeight] = [0, 0];
  return values.map((value) => {
    if (value == null) return value;
    [total, totalWeight] = [weight * total + value, weight * totalWeight + 1];
    return total / totalWeight;
  });
}

/** Apply the smoothing and the scale. The raw values stay in the chart as pale lines, and are the ones that are read out. */
function applyOptions(chart, isMain) {
  const [xs, ...raw] = chart.columns;
  const weight = getSmoothing();
  const series = chart.series.map((entry, index) => ({ ...entry, values: raw[index] }));
  const isSmoothed = (entry) => weight > 0 && !entry.faint && !entry.sparse && chart.id !== "learningRate";
  const drawn = [
    ...series.map((entry) => (isSmoothed(entry) ? { ...entry, faint: true } : entry)),
    ...series.filter(isSmoothed).map((entry) => ({ ...entry, values: smooth(entry.values, weight) })),
  ];
  // A logarithmic axis cannot show values below or equal to zero.
  const isLog = isLogScale() && (isMain || !chart.zero) && raw.some((values) => values.some((value) => value > 0));
  const visible = (values) => (isLog ? values.map((value) => (value == null || value > 0 ? value : null)) : values);
  const lines = drawn.map(({ values, color = "accent", faint, sparse, irregular }) =>
    ({ color, faint, sparse, irregular, showPoints: values.filter((value) => value != null).length < 3 }),
  );
  return { ...chart, isMain, isLog, lines, drawn: [xs, ...drawn.map(({ values }) => visible(values))] };
}

/** Drop the points that a later attempt repeated, so that x increases. */
function keepIncreasing(points) {
  let next = Infinity;
  return points.toReversed().filter((point) => point.x < next && ((next = point.x), true)).reverse();
}

/** Return uPlot's columns. On the time axis, the line is interrupted between attempts and at nonfinite losses. */
function buildColumns(chart, points) {
  const rows = points.flatMap((point, index) => {
    const previous = points[index - 1];
    const isRestart = state.axis === "time" && previous && previous.attempt !== point.attempt && chart.source === "samples";
    return isRestart ? [{ x: (previous.x + point.x) / 2 }, point] : [point];
  });
  // uPlot interrupts a line at null, and continues it across undefined, as for a step that has measured no loss.
  const missing = (row) => (row.time == null || row.nonfinite ? null : undefined);
  const read = (row, field) => (row[field] == null ? missing(row) : row[field] / (chart.divisor ?? 1));
  return [rows.map((row) => row.x), ...chart.series.map(({ field }) => rows.map((row) => read(row, field)))];
}

function buildModel({ job, history, incidents = [] }) {
  const byTime = state.axis === "time" || !history.samples.length;
  const stepAt = (time) => history.samples.findLast((sample) => sample.time <= time)?.step ?? 0;
  const toX = (time, step) => (byTime ? time : (step ?? stepAt(time)));
  const points = Object.fromEntries(["samples", "gpus"].map((source) =>
    [source, keepIncreasing(history[source].map((entry) => ({ ...entry, x: toX(entry.time, entry.step) })))],
  ));
  const now = Date.now() / 1000;
  const failures = incidents.filter(({ outcome }) => outcome !== "resumed").map((incident) => {
    const end = ["stalled", "recovering"].includes(incident.outcome) ? now : incident.time + sum(Object.values(incident.stages));
    // A stall is reported only after its timeout, but it began with the last step.
    const start = incident.outcome === "stalled" ? (history.samples.at(-1)?.time ?? incident.time) : incident.time;
    const step = incident.step ?? stepAt(incident.time);
    return { x: toX(start, step), end: toX(end, step), label: incident.reason };
  });
  const marks = {
    failures,
    attempts: history.attempts.map((start) => ({ x: toX(start.time, start.restored_step ?? 0), label: `#${start.attempt}` })),
    checkpoints: history.checkpoints.map((commit) => toX(commit.time, commit.step)),
    nonfinite: points.samples.filter((point) => point.nonfinite).map((point) => point.x),
  };
  const xs = [...points.samples, ...points.gpus, ...failures].flatMap(({ x, end }) => [x, end ?? x]).concat(marks.checkpoints);
  if (byTime && job && isActive(job)) xs.push(now);
  const [first, last] = [Math.min(...xs), Math.max(...xs)];
  const seconds = history.samples.length ? history.samples.at(-1).time - history.samples[0].time : last - first;
  const recent = byTime ? last - RANGE_SECONDS[state.range] : stepAt(history.samples.at(-1).time - RANGE_SECONDS[state.range]);
  const has = (chart, { field }) => points[chart.source].some((point) => point[field] != null);
  const charts = listCharts([history]).filter((chart) => has(chart, chart.series[0]))
    .map((chart) => ({ ...chart, series: chart.series.filter((series) => has(chart, series)) }))
    .map((chart) => ({ ...chart, columns: buildColumns(chart, points[chart.source]) }))
    .map((chart, index) => applyOptions(chart, index === 0));
  // The curves do not record which kind of nonfinite value a loss had, but the job has the latest one.
  const nonfiniteText = /^-?inf$/.test(job?.loss) ? job.loss : "nan";
  return { byTime, seconds, points, marks, charts, nonfiniteText, range: state.zoom ?? [Math.min(Math.max(first, recent), last - 1), last] };
}

/** Prepare one chart with a line for each run, and return it. `axis` is "step", or "elapsed" for seconds since the first sample. */
export function showOverlay(runs, metric, axis) {
  const tables = runs.map(({ history }) => {
    const { samples = [], [metric.source]: entries = [] } = history ?? {};
    const toX = ({ time, step }) => (axis === "elapsed" ? time - (samples[0] ?? entries[0]).time : (step ?? samples.findLast((sample) => sample.time <= time)?.step ?? 0));
    // A nonfinite loss stays as a gap in the line.
    const points = keepIncreasing(entries.map((entry) => ({ ...entry, x: toX(entry) }))).filter((point) => point[metric.field] != null || (point.nonfinite && metric.field === "loss"));
    return [points.map(({ x }) => x), points.map((point) => (point[metric.field] == null ? null : point[metric.field] / (metric.divisor ?? 1)))];
  });
  const columns = uPlot.join(tables);
  const series = runs.map((_, index) => ({ color: `run-${index}` }));
  const chart = applyOptions({ ...metric, isOverlay: true, series, columns }, true);
  const [first = 0, last = 1] = [columns[0][0], columns[0].at(-1)];
  const marks = { failures: [], attempts: [], checkpoints: [], nonfinite: [] };
  model = { byElapsed: axis === "elapsed", marks, charts: [chart], range: state.zoom ?? [Math.min(first, last - 1), last] };
  return chart;
}

function drawMarks(plot, withLabels) {
  const { ctx, bbox: { left, top, width, height } } = plot;
  const ratio = devicePixelRatio;
  const toPixel = (x) => Math.round(plot.valToPos(x, "x", true));
  const isVisible = (x) => x >= left - 1 && x <= left + width + 1;
  ctx.save();
  ctx.font = `600 ${11 * ratio}px ${color("font")}`;
  ctx.textAlign = "left";
  ctx.textBaseline = "alphabetic";
  const labeler = (y) => {
    let freeFrom = 0;
    return (text, x) => {
      const textWidth = ctx.measureText(text).width;
      const start = Math.min(x, left + width - textWidth);
      if (!withLabels || start < freeFrom) return;
      ctx.fillText(text, start, y);
      freeFrom = start + textWidth + 6 * ratio;
    };
  };
  const labelAbove = labeler(top - 5 * ratio);
  for (const failure of model.marks.failures) {
    const [start, end] = [Math.max(left, toPixel(failure.x)), Math.min(left + width, toPixel(failure.end))];
    if (end < start) continue;
    ctx.fillStyle = color("bad-band");
    ctx.fillRect(start, top, end - start, height);
    ctx.fillStyle = color("bad");
    ctx.globalAlpha = withLabels ? 1 : 0.45;
    ctx.fillRect(start, top, ratio, height);
    ctx.globalAlpha = 1;
    labelAbove(failure.label, start);
  }
  ctx.fillStyle = color("bad");
  const labelNonfinite = labeler(top + 28 * ratio);
  for (const x of model.marks.nonfinite.map(toPixel).filter(isVisible)) labelNonfinite("× NaN", x - 3 * ratio);
  ctx.fillStyle = ctx.strokeStyle = color("muted");
  ctx.lineWidth = ratio;
  ctx.setLineDash([3 * ratio, 3 * ratio]);
  const labelInside = labeler(top + 12 * ratio);
  for (const attempt of withLabels ? model.marks.attempts : []) {
    const x = toPixel(attempt.x);
    if (!isVisible(x)) continue;
    ctx.stroke(new Path2D(`M${x + 0.5} ${top}v${height}`));
    labelInside(attempt.label, x + 4 * ratio);
  }
  ctx.fillStyle = color("good");
  let previous = -Infinity;
  for (const x of withLabels ? model.marks.checkpoints.map(toPixel).filter(isVisible) : []) {
    if (Math.abs(x - previous) < MIN_MARK_PIXELS * ratio) continue;
    ctx.fill(new Path2D(`M${x} ${top + height - 6 * ratio}l${3.5 * ratio} ${6 * ratio}h${-7 * ratio}z`));
    previous = x;
  }
  ctx.restore();
}

function formatTicks(plot, ticks, _axis, _space, increment) {
  if (model.byElapsed) return ticks.map(duration);
  if (!model.byTime) return ticks.map((tick) => (Number.isInteger(tick) ? number(tick) : ""));
  const day = { month: "short", day: "numeric" };
  const clock = { hour: "2-digit", minute: "2-digit", second: increment < 60 ? "2-digit" : undefined };
  const isMidnight = (tick) => new Date(1000 * tick).toTimeString().startsWith("00:00:00");
  return ticks.map((tick) => formatTime(tick, increment >= 86400 || isMidnight(tick) ? day : clock));
}

/** Show each run's last value at or before the cursor. Runs are not sampled at the same steps. */
function writeOverlayReadout(chart, index) {
  const [xs, ...columns] = chart.columns;
  columns.forEach((values, run) => {
    const hasEnded = index != null && values.findLastIndex((value) => value !== undefined) < index;
    const value = index == null || hasEnded ? null : values.findLast((entry, position) => position <= index && entry !== undefined);
    document.getElementById(`reading-${run}`).textContent = value == null ? "" : (chart.format ?? number)(value);
  });
  const position = index != null && (model.byElapsed ? duration(xs[index]) : t("atStep", { step: integer(xs[index]) }));
  document.getElementById(`readout-${chart.id}`).textContent = position || "";
}

/** Show the values under the cursor, or the latest ones. */
function writeReadout(plot, id) {
  const chart = model.charts.find((each) => each.id === id);
  const cursor = plot.cursor.idx;
  if (!chart || !plot.root.isConnected) return;
  if (chart.isOverlay) return writeOverlayReadout(chart, cursor);
  const [xs, ...columns] = chart.columns;
  // Between two measurements, show the earlier one with its step.
  const index = cursor == null ? null : xs.findLastIndex((_, position) => position <= cursor && columns.some((values) => values[position] !== undefined));
  const nonfinite = new Set(id === "loss" ? model.marks.nonfinite : []);
  const shown = index ?? xs.findLastIndex((x, position) => columns[0][position] != null || nonfinite.has(x));
  const value = columns[0][shown];
  const parts = [value == null ? nonfinite.has(xs[shown]) && model.nonfiniteText : (chart.format ?? number)(value)];
  if (index != null) {
    chart.series.forEach(({ label }, column) => {
      if (label && columns[column][index] != null) parts.push(`${t(label)} ${number(columns[column][index])}`);
    });
    const point = model.points[chart.source].find(({ x }) => x === xs[index]);
    if (point && chart.isMain) parts.push(point.step != null && t("atStep", { step: integer(point.step) }), dateTime(point.time));
  }
  document.getElementById(`readout-${id}`).textContent = parts.filter(Boolean).join(" · ");
}

/** Return ticks for a logarithmic axis. uPlot's own have no labels if the values span less than a factor of ten. */
function listLogTicks(_plot, _axis, low, high) {
  const decades = Math.log10(high / low);
  if (decades < 1) return [0, 1, 2, 3, 4].map((index) => Number((low * (high / low) ** (0.1 + 0.2 * index)).toPrecision(decades < 0.2 ? 4 : 2)));
  const ticks = [];
  for (let power = Math.floor(Math.log10(low)); 10 ** power <= high; power += Math.ceil(decades / 6)) {
    ticks.push(...(decades < 2.5 ? [1, 2, 5] : [1]).map((digit) => digit * 10 ** power));
  }
  return ticks.filter((tick) => tick >= low && tick <= high);
}

function createPlot(chart, element) {
  const { isMain } = chart;
  const axis = { stroke: color("muted"), font: `11px ${color("font")}`, ticks: { show: false }, grid: { stroke: color("grid"), width: 1 } };
  const series = chart.lines.map((line) => ({
    stroke: line.sparse ? color("second") : color(line.color) + (line.faint ? FAINT_ALPHA : ""),
    width: line.faint ? 1 : 1.5,
    spanGaps: Boolean(line.sparse || line.irregular),
    dash: line.sparse ? [4, 4] : undefined,
    points: line.sparse ? { show: true, size: 5, fill: color("second") } : { show: line.showPoints },
  }));
  const zoom = (plot) => {
    const { left, width } = plot.select;
    if (width < 4) return;
    plot.setSelect({ width: 0, height: 0 }, false);
    update({ zoom: [left, left + width].map((x) => plot.posToVal(x, "x")) });
  };
  const rangeFromZero = (_, __, high) => [0, high > 0 ? 1.08 * high : 1];
  const logRange = (_, low, high) => (low > 0 && high >= low && high < Infinity ? [low / 1.05, high * 1.05] : [1, 10]);
  const scale = chart.isLog ? { distr: 3, range: logRange } : chart.zero ? { range: rangeFromZero } : {};
  const logTicks = chart.isLog ? { splits: listLogTicks, filter: (_, ticks) => ticks } : {};
  return new uPlot({
    width: element.clientWidth,
    height: chart.isOverlay ? 380 : isMain ? 250 : 130,
    padding: [isMain ? 20 : 8, 26, 0, 0],
    legend: { show: false },
    cursor: { y: false, sync: { key: "run", filters: { pub: (type) => type === "mousemove" || type === "mouseleave" } }, drag: { setScale: false }, bind: { dblclick: () => () => update({ zoom: null }) } },
    scales: { x: { time: Boolean(model.byTime), range: () => model.range }, y: scale },
    axes: [{ ...axis, size: 24, space: 80, grid: { show: false }, values: formatTicks, ...(model.byElapsed && { incrs: ELAPSED_TICK_SECONDS }) }, { ...axis, ...logTicks, size: 52, space: 28, values: (_, ticks) => ticks.map(number) }],
    series: [{}, ...series],
    hooks: { draw: [(plot) => drawMarks(plot, isMain)], setCursor: [(plot) => writeReadout(plot, chart.id)], setSelect: [zoom] },
  }, chart.drawn, element);
}

/** Create, update or destroy the plots so that they match the page. */
export function syncCharts() {
  const keyOf = (chart) => JSON.stringify([state.theme, model.byTime, model.byElapsed, chart.lines, chart.isMain, chart.isLog]);
  for (const [id, { plot, key, element }] of plots) {
    const chart = model?.charts.find((each) => each.id === id);
    if (chart && element === document.getElementById(`chart-${id}`) && key === keyOf(chart)) continue;
    plot.destroy();
    plots.delete(id);
  }
  for (const chart of model?.charts ?? []) {
    const element = document.getElementById(`chart-${chart.id}`);
    if (!element) continue;
    if (!plots.has(chart.id)) plots.set(chart.id, { plot: createPlot(chart, element), key: keyOf(chart), element });
    const { plot } = plots.get(chart.id);
    if (plot.width !== element.clientWidth) plot.setSize({ width: element.clientWidth, height: plot.height });
    plot.setData(chart.drawn, false);
    plot.setScale("x", { min: model.range[0], max: model.range[1] });
    writeReadout(plot, chart.id);
  }
}

function moveCursor(event, id) {
  const direction = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
  if (!direction) return;
  event.preventDefault();
  const { plot } = plots.get(id);
  const [first, last] = plot.series[0].idxs;
  const index = Math.max(first, Math.min(last, (plot.cursor.idx ?? last) + direction * (event.shiftKey ? 20 : 1)));
  plot.setCursor({ left: plot.valToPos(plot.data[0][index], "x"), top: 10 });
}

export function renderChart({ id, title }) {
  return h("figure",
    h("figcaption", h("h3", title), h("span.figure", { id: `readout-${id}`, "data-external": true })),
    h("div.plot", { id: `chart-${id}`, "data-external": true, tabindex: 0, role: "img", "aria-label": title, "aria-describedby": `readout-${id}`, onkeydown: (event) => moveCursor(event, id) }),
  );
}

export function renderCurveOptions() {
  const setSmoothing = ({ target }) => setOptions({ smoothing: target.valueAsNumber || null });
  return [
    h("label", t("smoothing"), h("input", { id: "smoothing", type: "range", min: 0, max: MAX_SMOOTHING, step: 0.01, value: getSmoothing(), oninput: setSmoothing })),
    h("label", h("input", { id: "log-scale", type: "checkbox", checked: isLogScale(), onchange: ({ target }) => setOptions({ scale: target.checked ? "log" : null }) }), t("logScale")),
  ];
}

export function renderCharts(data) {
  model = data.history ? buildModel(data) : null;
  if (!model?.charts.length) {
    const help = t(data.job?.capabilities.has_managed_loop ? "curves.emptyHelp" : "curves.scriptHelp");
    return card(t("curves"), null, model ? empty(t("curves.empty"), help) : empty(t("loading")));
  }
  const [main, ...others] = model.charts;
  const offered = Object.keys(RANGE_SECONDS).filter((range) => range === "all" || RANGE_SECONDS[range] < model.seconds);
  const tools = [
    renderCurveOptions(),
    h("span", (state.zoom || offered.length > 1) && choices(t("range"), offered.map((range) => [range, t(`range.${range}`)]), !state.zoom && state.range, (range) => update({ range, zoom: null }))),
    choices(t("axis"), ["time", "step"].map((axis) => [axis, t(axis)]), state.axis, (axis) => update({ axis, zoom: null })),
  ];
  const extras = main.series.slice(1).map(({ label, sparse }) => h("span", h(sparse ? "i.key.second" : "i.key.faint"), t(label)));
  const marks = [data.job && "failure", "attempt", "checkpoint"].filter(Boolean).map((mark) => h("span", h(`i.key.${mark}`), t(`mark.${mark}`)));
  return card(t("curves"), tools,
    renderChart(main),
    h("div.legend", extras, marks, h("span.hint", t(state.zoom ? "curves.zoomed" : "curves.hint"))),
    h("div.small-charts", others.map(renderChart)),
    main.id !== "loss" && !main.id.startsWith(NAMED_PREFIX) && h("p.footnote", t("curves.scriptHelp")),
  );
}
