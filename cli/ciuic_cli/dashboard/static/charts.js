// The curves of a run. Pages render placeholders, and `syncCharts` keeps a uPlot instance in each of them.

import { h } from "./dom.js";
import { dateTime, formatTime, gibibytes, integer, number, t } from "./format.js";
import { state, update } from "./state.js";
import { card, choices, empty, isActive, sum } from "./widgets.js";

const RANGE_SECONDS = { all: Infinity, day: 86400, hour: 3600, minutes: 600 };
const MIN_MARK_PIXELS = 8;
const CHARTS = [
  { title: "loss", source: "samples", series: [{ field: "loss" }, { field: "max_loss", label: "peak", faint: true }, { field: "eval_loss", label: "evalLoss", sparse: true }] },
  { title: "learningRate", source: "samples", zero: true, series: [{ field: "learning_rate" }] },
  { title: "gradientNorm", source: "samples", zero: true, series: [{ field: "gradient_norm" }, { field: "max_gradient_norm", label: "peak", faint: true }] },
  { title: "tokensPerSecond", source: "samples", zero: true, series: [{ field: "tokens_per_second" }] },
  { title: "stepRate", source: "samples", zero: true, series: [{ field: "steps_per_second" }] },
  { title: "gpuBusy", source: "gpus", zero: true, series: [{ field: "busy_percent" }, { field: "min_busy_percent", label: "lowest", faint: true }] },
  { title: "gpuMemory", source: "gpus", zero: true, divisor: 2 ** 30, format: (value) => gibibytes(value * 2 ** 30), series: [{ field: "max_used_bytes" }] },
  { title: "gpuTemperature", source: "gpus", series: [{ field: "max_temperature_celsius" }] },
  { title: "gpuPower", source: "gpus", zero: true, series: [{ field: "power_watts" }] },
];

const plots = new Map();
let model = null;
const color = (name) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`).trim();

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
  const read = (row, field) => (row[field] == null ? null : row[field] / (chart.divisor ?? 1));
  return [rows.map((row) => row.x), ...chart.series.map(({ field }) => rows.map((row) => read(row, field)))];
}

function buildModel({ job, history, incidents }) {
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
    return { x: toX(start, incident.step), end: toX(end, incident.step), label: incident.reason };
  });
  const marks = {
    failures,
    attempts: history.attempts.map((start) => ({ x: toX(start.time, start.restored_step ?? 0), label: `#${start.attempt}` })),
    checkpoints: history.checkpoints.map((commit) => toX(commit.time, commit.step)),
    nonfinite: points.samples.filter((point) => point.nonfinite).map((point) => point.x),
  };
  const xs = [...points.samples, ...points.gpus, ...failures].flatMap(({ x, end }) => [x, end ?? x]).concat(marks.checkpoints);
  if (byTime && isActive(job)) xs.push(now);
  const [first, last] = [Math.min(...xs), Math.max(...xs)];
  const seconds = history.samples.length ? history.samples.at(-1).time - history.samples[0].time : last - first;
  const recent = byTime ? last - RANGE_SECONDS[state.range] : stepAt(history.samples.at(-1).time - RANGE_SECONDS[state.range]);
  const has = (chart, { field }) => points[chart.source].some((point) => point[field] != null);
  const charts = CHARTS.filter((chart) => has(chart, chart.series[0]))
    .map((chart) => ({ ...chart, series: chart.series.filter((series) => has(chart, series)) }))
    .map((chart) => ({ ...chart, columns: buildColumns(chart, points[chart.source]) }));
  return { byTime, seconds, points, marks, charts, range: state.zoom ?? [Math.min(Math.max(first, recent), last - 1), last] };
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
  if (!model.byTime) return ticks.map((tick) => (Number.isInteger(tick) ? number(tick) : ""));
  const day = { month: "short", day: "numeric" };
  const clock = { hour: "2-digit", minute: "2-digit", second: increment < 60 ? "2-digit" : undefined };
  const isMidnight = (tick) => new Date(1000 * tick).toTimeString().startsWith("00:00:00");
  return ticks.map((tick) => formatTime(tick, increment >= 86400 || isMidnight(tick) ? day : clock));
}

/** Show the values under the cursor, or the latest ones. */
function writeReadout(plot, title) {
  const chart = model.charts.find((each) => each.title === title);
  const index = plot.cursor.idx;
  const value = index == null ? plot.data[1].findLast((entry) => entry != null) : plot.data[1][index];
  const parts = [value == null ? null : (chart.format ?? number)(value)];
  if (index != null) {
    chart.series.forEach(({ label }, column) => {
      if (label && plot.data[column + 1][index] != null) parts.push(`${t(label)} ${number(plot.data[column + 1][index])}`);
    });
    const point = model.points[chart.source].find(({ x }) => x === plot.data[0][index]);
    if (point && chart === model.charts[0]) parts.push(point.step != null && t("atStep", { step: integer(point.step) }), dateTime(point.time));
  }
  document.getElementById(`readout-${title}`).textContent = parts.filter(Boolean).join(" · ");
}

function createPlot(chart, element, isMain) {
  const axis = { stroke: color("muted"), font: `11px ${color("font")}`, ticks: { show: false }, grid: { stroke: color("grid"), width: 1 } };
  const series = chart.series.map(({ faint, sparse }) => ({
    stroke: color(sparse ? "second" : faint ? "accent-faint" : "accent"),
    width: faint ? 1 : 1.5,
    spanGaps: Boolean(sparse),
    dash: sparse ? [4, 4] : undefined,
    points: sparse ? { show: true, size: 5, fill: color("second") } : { show: chart.columns[0].length < 3 },
  }));
  const zoom = (plot) => {
    const { left, width } = plot.select;
    if (width < 4) return;
    plot.setSelect({ width: 0, height: 0 }, false);
    update({ zoom: [left, left + width].map((x) => plot.posToVal(x, "x")) });
  };
  const rangeFromZero = (_, __, high) => [0, high > 0 ? 1.08 * high : 1];
  return new uPlot({
    width: element.clientWidth,
    height: isMain ? 250 : 130,
    padding: [isMain ? 20 : 8, 12, 0, 0],
    legend: { show: false },
    cursor: { y: false, sync: { key: "run", filters: { pub: (type) => type === "mousemove" || type === "mouseleave" } }, drag: { setScale: false }, bind: { dblclick: () => () => update({ zoom: null }) } },
    scales: { x: { time: model.byTime, range: () => model.range }, y: chart.zero ? { range: rangeFromZero } : {} },
    axes: [{ ...axis, size: 24, space: 80, grid: { show: false }, values: formatTicks }, { ...axis, size: 52, space: 28, values: (_, ticks) => ticks.map(number) }],
    series: [{}, ...series],
    hooks: { draw: [(plot) => drawMarks(plot, isMain)], setCursor: [(plot) => writeReadout(plot, chart.title)], setSelect: [zoom] },
  }, chart.columns, element);
}

/** Create, update or destroy the plots so that they match the page. */
export function syncCharts() {
  const keyOf = (chart) => JSON.stringify([state.theme, model.byTime, chart.series, chart === model.charts[0], chart.columns[0].length < 3]);
  for (const [title, { plot, key }] of plots) {
    const chart = model?.charts.find((each) => each.title === title);
    if (chart && plot.root.isConnected && key === keyOf(chart)) continue;
    plot.destroy();
    plots.delete(title);
  }
  for (const chart of model?.charts ?? []) {
    const element = document.getElementById(`chart-${chart.title}`);
    if (!element) continue;
    if (!plots.has(chart.title)) plots.set(chart.title, { plot: createPlot(chart, element, chart === model.charts[0]), key: keyOf(chart) });
    const { plot } = plots.get(chart.title);
    if (plot.width !== element.clientWidth) plot.setSize({ width: element.clientWidth, height: plot.height });
    plot.setData(chart.columns, false);
    plot.setScale("x", { min: model.range[0], max: model.range[1] });
    writeReadout(plot, chart.title);
  }
}

function moveCursor(event, title) {
  const direction = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
  if (!direction) return;
  event.preventDefault();
  const { plot } = plots.get(title);
  const [first, last] = plot.series[0].idxs;
  const index = Math.max(first, Math.min(last, (plot.cursor.idx ?? last) + direction * (event.shiftKey ? 20 : 1)));
  plot.setCursor({ left: plot.valToPos(plot.data[0][index], "x"), top: 10 });
}

function renderChart({ title }) {
  return h("figure",
    h("figcaption", h("h3", t(title)), h("span.figure", { id: `readout-${title}`, "data-external": true })),
    h("div.plot", { id: `chart-${title}`, "data-external": true, tabindex: 0, role: "img", "aria-label": t(title), "aria-describedby": `readout-${title}`, onkeydown: (event) => moveCursor(event, title) }),
  );
}

export function renderCharts(data) {
  model = data.history ? buildModel(data) : null;
  if (!model?.charts.length) {
    const help = t(data.job.capabilities.has_steps ? "curves.emptyHelp" : "curves.scriptHelp");
    return card(t("curves"), null, model ? empty(t("curves.empty"), help) : empty(t("loading")));
  }
  const [main, ...others] = model.charts;
  const offered = Object.keys(RANGE_SECONDS).filter((range) => range === "all" || RANGE_SECONDS[range] < model.seconds);
  const tools = [
    h("span", (state.zoom || offered.length > 1) && choices(t("range"), offered.map((range) => [range, t(`range.${range}`)]), !state.zoom && state.range, (range) => update({ range, zoom: null }))),
    choices(t("axis"), ["time", "step"].map((axis) => [axis, t(axis)]), state.axis, (axis) => update({ axis, zoom: null })),
  ];
  const extras = main.series.slice(1).map(({ label, sparse }) => h("span", h(sparse ? "i.key.second" : "i.key.faint"), t(label)));
  const marks = ["failure", "attempt", "checkpoint"].map((mark) => h("span", h(`i.key.${mark}`), t(`mark.${mark}`)));
  return card(t("curves"), tools,
    renderChart(main),
    h("div.legend", extras, marks, h("span.hint", t("curves.hint"))),
    h("div.small-charts", others.map(renderChart)),
    main.title !== "loss" && h("p.footnote", t("curves.scriptHelp")),
  );
}
